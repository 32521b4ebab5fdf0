CREATE TABLE stock (item text PRIMARY KEY, quantity integer NOT NULL CHECK (quantity >= 0));
INSERT INTO stock VALUES ('tea', 1000);

CREATE TABLE orders (
    id uuid PRIMARY KEY,
    email text NOT NULL,
    created timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE payments (
    order_id uuid PRIMARY KEY,
    amount numeric NOT NULL,
    is_refunded boolean NOT NULL DEFAULT false,
    created timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE outbox (
    key uuid PRIMARY KEY,
    tube text NOT NULL,
    body bytea NOT NULL,
    traits bytea NOT NULL DEFAULT '',
    created timestamptz NOT NULL DEFAULT now()
);

"""The size of strings that clients choose."""


def text_bytes(text: str) -> int:
    """Return an upper bound on the memory for the characters of `text`.

    Python uses up to four bytes for every character of a string that is not ASCII.
    """
    return len(text) if text.isascii() else 4 * len(text)

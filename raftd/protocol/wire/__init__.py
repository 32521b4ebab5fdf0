"""Encoding and decoding of the line, client and peer protocols, and of policies and schedules.

This package converts between bytes and structs, and performs no I/O. The caller feeds received
bytes to a decoder in chunks of any size, and requests one message at a time. A caller that stops
requesting messages thereby throttles the connection. The line protocol is beanstalkd's text
protocol. The client and peer protocols exchange MessagePack structs in frames.

Invariants:

- Received bytes are untrusted. Invalid input results in a protocol error that the caller handles.
- A declared length is checked against its limit before the data is accumulated.
- The decoded messages do not depend on how the bytes were divided into chunks.
- Released messages remain decodable, because nodes and clients are upgraded separately.

Read the files in this order:

1. `buffer.py`, `line.py` and `line_reply_parser.py`: the line protocol.
2. `frames.py`, `client/` and `validation.py`: the client protocol and its validation.
   `unknown_fields.py` supports newer nodes, and `fingerprints.py` identifies repeated puts.
3. `peer.py` and `join.py`: the messages between nodes.
4. `tube_names.py`, `policy_document.py` and `schedule_document.py`: the formats that users write.
"""

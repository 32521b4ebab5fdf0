"""The conversion of one value to JSON and back, by its annotation.

The rule: the receiver gets the value that was sent, or the sender gets an error. The sender reads
its own JSON, which runs the receiver's validators, and compares what can differ.

Read `converter.py`, and then `changes.py`, which has the comparison. `traits.py` carries what JSON
omits. `models.py` writes the types of Pydantic, `extra_types.py` those that msgspec lacks, and
`hints.py` takes annotations apart.
"""

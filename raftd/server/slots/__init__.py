"""Automatic membership: the cluster assigns node ids (docs/decisions.md).

`newcomer` obtains an id for a node without data, and `manager` is the members' side of that
exchange. `scale_down` removes members whose machines no longer exist, and `cleanup` deletes the
data of removed nodes.
"""

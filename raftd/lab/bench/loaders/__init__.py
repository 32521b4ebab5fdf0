"""The load generator and its clients, one module per protocol.

All clients use raw sockets and similar code, so results reflect the servers, not client libraries.
Read `generator.py` for the process, `connection.py` for the base class, and then `beanstalkd.py`
for a simple example. The modules for other systems state how they map a put, a reserve and a delete
to their protocols. `tls.py` encrypts a connection, and `background.py` adds waiting jobs and idle
connections.
"""

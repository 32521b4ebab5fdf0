"""Authentication of HTTP requests.

Programs send credentials with each request, whereas the dashboard exchanges them for a cookie.
Cookies are known only to the process that issued them. Because browsers attach credentials
automatically, requests from other sites must be detected and rejected.

Read `authenticate.py`, then `cookies.py` and `csrf.py`.
"""

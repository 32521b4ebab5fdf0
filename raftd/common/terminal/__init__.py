"""Options and output that the commands of several packages share.

`number_options.py` parses numbers, `diagnostics.py` prints errors and warnings, and
`console_width.py` sets the width of tables.
"""

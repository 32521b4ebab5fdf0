"""Collections with bounded work per operation.

All nodes apply the same entry at about the same time, so an occasional slow operation, such as
growing a large dict, would stall the whole cluster. These collections keep their items in small
pages instead. Read `sorted_pages.py`, then `timers.py`, which builds on it, and `id_table.py`.
`side_tables.py` holds the data that only some jobs have, and `body_locations.py` records which
bodies are on disk.
"""

"""The runners, which call a worker's functions: `threads.py` and `tasks.py`.

Tasks share an event loop in the main thread, where they can install signal handlers. The worker has
no task of its own, so a function that stops the loop or cancels all tasks cannot stop the worker.
`executor.py` finds the threads that a task has left running, and `watchdog.py` a blocking task.
`log_writer.py` calls the log handlers, so that no deadline depends on them.
`contexts.py` gives each job its own context variables, and `interruption.py` stops a thread.
"""

"""The end of a block that has set a context variable, in a coroutine that can be abandoned."""

from contextvars import Token


def reset_variable[T](token: Token[T]) -> None:
    """Restore a variable, unless the garbage collector is closing a task in another context."""
    try:
        token.var.reset(token)
    except ValueError:  # `suppress` would cost three calls for each step
        return

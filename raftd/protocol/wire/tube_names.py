"""The characters and the length of a tube name, which are beanstalkd's in all protocols."""

import re
from typing import Annotated

from msgspec import Meta

#: Maximum length of a tube name in bytes (beanstalkd's MAX_TUBE_NAME_LEN without the NUL).
MAX_TUBE_NAME_BYTES = 200
#: The rule in words, for messages.
TUBE_NAME = "1 to 200 characters from A-Z a-z 0-9 - + / ; . $ _ ( ) without a leading -"

_PATTERN = rf"[A-Za-z0-9+/;.$_()][A-Za-z0-9+/;.$_()\-]{{0,{MAX_TUBE_NAME_BYTES - 1}}}"
ENCODED_TUBE_NAME = re.compile(_PATTERN.encode())
# (?!\n): $ also matches before a newline at the end
TubeName = Annotated[str, Meta(pattern=rf"^{_PATTERN}$(?!\n)", description=TUBE_NAME)]
_CHARACTERS = r"[A-Za-z0-9+/;.$_()\-]*"
#: The regular expression for a tube name with at most one `*`, without its maximum length.
TUBE_PATTERN = rf"^(?!-|$){_CHARACTERS}(\*{_CHARACTERS})?$(?!\n)"


def is_tube_name(name: str) -> bool:
    """Return whether `name` is a valid tube name."""
    return name.isascii() and ENCODED_TUBE_NAME.fullmatch(name.encode()) is not None

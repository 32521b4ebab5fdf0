"""Registration of the URL schemes `raftd://` and `raftds://` with kombu.

kombu has no entry points for transports, but it loads those of serializers when Celery starts.
`SERIALIZER` is such an entry point. It only causes the import of this module, which every program
that uses kombu pays for, so the transport itself is not imported here.
"""

from kombu.transport import TRANSPORT_ALIASES
from kombu.utils import url as kombu_urls

from raftd.protocol.connection.url_parameters import SCHEME, SECURE_SCHEME, without_secrets

#: The encoder, decoder and content type. Without an encoder or decoder, it is never used.
SERIALIZER = (None, None, "application/x-raftd-unused")
_sanitize_other_url = kombu_urls.sanitize_url


def _sanitize_url(url: str, mask: str = "**") -> str:
    """Return a URL without its secrets. kombu's own function fails if a URL has several ports.

    Older versions of Celery call it to show the backend in `celery report` and `inspect conf`.
    """
    is_raftd = url.startswith((SCHEME, SECURE_SCHEME))
    return without_secrets(url) if is_raftd else _sanitize_other_url(url, mask)


TRANSPORT_ALIASES.update(raftd="raftd.kombu:Transport", raftds="raftd.kombu:Transport")
kombu_urls.sanitize_url = _sanitize_url

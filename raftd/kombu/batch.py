"""The transport's part of `Producer.batch`, which kombu has from version 5.7."""

from typing import Any

from kombu.transport import virtual

from raftd.client.brokers.put_batch import PutBatch
from raftd.kombu.messages import Fields


class PublishBatch(PutBatch):
    """The messages of a `with producer.batch():` block."""

    def __init__(self, channel: virtual.Channel, max_size: int) -> None:
        super().__init__(max_size)
        self._channel, self._connection = channel, channel.connection.client

    @property
    def channel(self) -> virtual.Channel:
        """The producer's channel. If kombu reconnects, the batch continues on the new channel."""
        if self._channel.closed:
            self._channel = self._connection.default_channel
        return self._channel

    def publish(self, message: Fields, **options: Any) -> None:
        self.channel.basic_publish(message, batch=self, **options)

    def discard(self) -> None:
        """End the batch after an exception. Its messages have been sent, and are not withdrawn."""
        self.close()

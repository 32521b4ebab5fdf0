"""Decoders with their checks: each returns a valid value, or raises only its documented error."""

from collections.abc import Callable
from random import Random

from raftd.common.errors import CorruptionError, FrameError, TooOld
from raftd.common.limits import MAX_FRAME_BYTES, MAX_JOB_BYTES
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.protocol.schema import commands
from raftd.protocol.wire import client, line, peer
from raftd.protocol.wire.frames import FrameDecoder, frame
from raftd.protocol.wire.validation import find_problem, find_search_problem
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.storage.log import SegmentedLog
from raftd.server.storage.segment_format import ID_BYTES
from raftd.server.storage.snapshots import SnapshotReader
from raftd.server.storage.vote import decode_slot


def _pieces(data: bytes, random: Random) -> list[bytes]:
    """Split `data` randomly, as a network may do."""
    found, at = [], 0
    while at < len(data):
        size = random.choice((1, 3, 50, len(data)))
        found.append(data[at : at + size])
        at += size
    return found


def _is_same(first: object, second: object) -> bool:
    """Return whether two messages are equal, although they can contain NaN."""
    return first == second or repr(first) == repr(second)


def frames(data: bytes, random: Random) -> bool:
    """Check that the decoder returns complete frames and no more data than it has received."""
    decoder = FrameDecoder()
    decoder.raise_size_limit(random.choice((16, 4_096, MAX_FRAME_BYTES)))
    given = 0
    try:
        for piece in _pieces(frame(data[: len(data) // 2]) + data, random):
            decoder.feed(piece)
            while (body := decoder.next_frame()) is not None:
                given += len(body)
    except FrameError:
        return False
    assert given <= 2 * len(data)
    return True


def peer_message(data: bytes, random: Random) -> bool:
    """Check that an accepted message can be encoded and decoded again."""
    try:
        if data.startswith(b"raftd"):
            hello = peer.decode_hello(data)
            assert peer.decode_hello(peer.encode_hello(hello)[4:]) == hello
        else:
            message = peer.decode(data)
            assert peer.decode(peer.encode(message)[4:]) == message
    except FrameError:
        return False
    return True


def client_message(data: bytes, random: Random) -> bool:
    try:
        if data.startswith(b"raftd"):
            client.decode_client_hello(data)
            return True
        request = client.decode_request(data)
    except FrameError:
        return False
    if isinstance(request, client.Unknown):
        return False
    assert _is_same(client.decode_request(client.encode_request(request)[4:]), request)
    if isinstance(request, client.FindRequest):
        return not find_search_problem(request)
    return not (isinstance(request, client.OperationRequest) and find_problem(request.what))


def answer(data: bytes, random: Random) -> bool:
    """Check the responses that a client reads."""
    try:
        client.decode_attached_hello(data)
        return True
    except FrameError:
        pass
    try:
        found = client.decode_response(data)
    except FrameError:
        return False
    assert _is_same(client.decode_response(client.encode_response(found)[4:]), found)
    return True


def lines(data: bytes, random: Random) -> bool:
    """Check that the parser consumes all input."""
    parser = line.LineParser(random.choice((10, MAX_JOB_BYTES)))
    count = 0
    for piece in _pieces(data, random):
        parser.feed(piece)
        while parser.next_request() is not None:
            count += 1
    assert count <= len(data)
    return count > 0


def entry(data: bytes, random: Random) -> bool:
    payload = commands.decode_payload(data)
    if payload is None:
        return False
    assert _is_same(commands.decode_payload(commands.encode_payload(payload)), payload)
    return True


def piece(data: bytes, random: Random) -> bool:
    """Check a piece of a snapshot after a valid first piece."""
    loader = Loader()
    try:
        loader.feed(_FIRST_PIECES[random.randrange(len(_FIRST_PIECES))])
        loader.feed(data)
    except CorruptionError, TooOld:
        return False
    return True


_FIRST_PIECES: list[bytes] = []


def use_corpus(corpus: dict[str, list[bytes]]) -> None:
    """Set the first pieces of snapshots, which other pieces require."""
    _FIRST_PIECES[:] = corpus["piece"]


def snapshot(data: bytes, random: Random) -> bool:
    fs = MemoryFileSystem()
    fs.files.clear()
    _write(fs, "x.snap", data)
    try:
        reader = SnapshotReader(fs, "x.snap")
        loader = Loader()
        for part in reader.pieces():
            loader.feed(part)
        loader.finish()
    except CorruptionError, TooOld:
        return False
    return True


def log(data: bytes, random: Random) -> bool:
    """Check the recovery of a log segment."""
    fs = MemoryFileSystem()
    fs.make_directory("log")
    _write(fs, f"log/{1:016d}-{(b'i' * ID_BYTES).hex()}.log", data)
    try:
        return not SegmentedLog(fs, "log", lambda: b"j" * ID_BYTES).recover().damaged
    except CorruptionError:
        return False


def vote(data: bytes, random: Random) -> bool:
    try:
        return decode_slot(data) is not None
    except CorruptionError:
        return False


def _write(fs: MemoryFileSystem, path: str, data: bytes) -> None:
    file = fs.open(path)
    if data:
        file.write(0, data)
    file.close()


#: The decoder, the part of the corpus that it reads and its share of the inputs, by name.
TARGETS: dict[str, tuple[Callable[[bytes, Random], bool], str, int]] = {
    "frames": (frames, "peer", 10),
    "peer messages": (peer_message, "peer", 20),
    "client requests": (client_message, "client", 20),
    "answers": (answer, "answer", 10),
    "lines": (lines, "line", 14),
    "entries": (entry, "entry", 10),
    "snapshot pieces": (piece, "piece", 6),
    "snapshots": (snapshot, "snapshot", 3),
    "log segments": (log, "log", 4),
    "votes": (vote, "vote", 3),
}

"""A table of jobs by id, in pages.

A dict grows by copying all items to a larger one: with 700,000 jobs this stalls a node for 200 ms.
Growing a page takes microseconds. A page is removed when it becomes empty.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping

from raftd.jobs.model import Job

_PAGE_BITS = 14


class JobTable(MutableMapping[int, Job]):
    """A mapping of ids to jobs, iterated page by page.

    Each page is in insertion order, which is id order for new jobs.
    """

    __slots__ = ("_count", "_pages")

    def __init__(self) -> None:
        self._pages: dict[int, dict[int, Job]] = {}
        self._count = 0

    # Omitting the `default` argument saves a branch.
    def get(self, id: int) -> Job | None:  # type: ignore[override]
        page = self._pages.get(id >> _PAGE_BITS)
        return page.get(id) if page is not None else None

    def __getitem__(self, id: int) -> Job:
        return self._pages[id >> _PAGE_BITS][id]

    def __contains__(self, id: object) -> bool:
        return isinstance(id, int) and id in self._pages.get(id >> _PAGE_BITS, ())

    def __setitem__(self, id: int, job: Job) -> None:
        page = self._pages.get(id >> _PAGE_BITS)
        if page is None:
            page = self._pages[id >> _PAGE_BITS] = {}
        self._count += id not in page
        page[id] = job

    def add(self, id: int, job: Job) -> None:
        """Add a job whose id does not exist yet."""
        page = self._pages.get(id >> _PAGE_BITS)
        if page is None:
            page = self._pages[id >> _PAGE_BITS] = {}
        self._count += 1
        page[id] = job

    def add_all(self, first_id: int, jobs: list[Job]) -> None:
        """Add several jobs with consecutive ids from `first_id`."""
        id, end = first_id, first_id + len(jobs)
        while id < end:
            page_number = id >> _PAGE_BITS
            page_end = min(end, (page_number + 1) << _PAGE_BITS)
            self._pages.setdefault(page_number, {}).update(
                zip(range(id, page_end), jobs[id - first_id : page_end - first_id], strict=True)
            )
            id = page_end
        self._count += len(jobs)

    def __delitem__(self, id: int) -> None:
        page = self._pages[id >> _PAGE_BITS]
        del page[id]
        self._count -= 1
        if not page:
            del self._pages[id >> _PAGE_BITS]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        for number in sorted(self._pages):
            yield from self._pages[number]

    def ids_after(self, id: int, max_ids: int) -> list[int]:
        """Return up to `max_ids` ids greater than `id`, in order. This scans whole pages."""
        found: list[int] = []
        for number in sorted(number for number in self._pages if number >= (id + 1) >> _PAGE_BITS):
            found += sorted(job_id for job_id in self._pages[number] if job_id > id)
            if len(found) >= max_ids:
                break
        return found[:max_ids]

    def clear_in_steps(self) -> Iterator[None]:
        """Remove all jobs, one page per iteration."""
        while self._pages:
            self._pages.popitem()
            yield
        self._count = 0

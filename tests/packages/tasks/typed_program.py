"""A program for the type checkers. They must reject exactly the lines that end in `# wrong`."""

from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import assert_type

from pydantic import BaseModel

from raftd.client import Client
from raftd.tasks import (
    App,
    Child,
    RunningJob,
    Signal,
    TaskJob,
    current_failure,
    current_job,
    sleep,
    step,
    step_sync,
)


class Mail(BaseModel):
    to: str


@asynccontextmanager
async def open_outbox() -> AsyncGenerator[list[Mail]]:
    yield []


@contextmanager
def open_counter() -> Generator[int]:
    yield 0


@contextmanager
def log_context(job: RunningJob) -> Generator[None]:
    print(job.id, job.tube)
    yield


@asynccontextmanager
async def transaction(job: RunningJob) -> AsyncGenerator[None]:
    yield


app = App("shop", lifespan=open_outbox, middleware=[log_context, transaction], timeout=5)


@app.task(retry_on=OSError)
async def apologize(mail: Mail) -> None:
    if failure := current_failure():
        assert_type(failure.error, str)


@app.task(max_attempts=5, backoff=[10, 60], retry_on=(OSError, KeyError), dead_letter=apologize)
async def send(mail: Mail, copy: bool = False) -> int:
    current_job().report_progress(0.5)
    return len(app.state)


@app.task
def greet(name: str) -> str:
    return name


@app.task(cron="0 3 * * *")
def clean() -> None: ...


@app.task
async def ping() -> bool:
    return current_job().cancelled


async def use(mail: Mail) -> None:
    assert_type(app.state, list[Mail])
    assert_type(App("shop", lifespan=open_counter).state, int)
    assert_type(App("shop").state, None)
    assert_type(await send(mail), int)
    assert_type(await ping(), bool)
    assert_type(greet("Ada"), str)
    assert_type(await greet.put("Ada"), TaskJob[str])
    assert_type(clean.put_sync().result_sync(), None)
    assert_type((await send.job(1).status()).result, int | None)
    assert_type(await send.child_results(), list[int])
    job = await send.using(delay=60, key="order-7").put(mail, copy=True)
    assert_type(await job.result(timeout=30), int)
    debounced = send.using(unique=7, replace=True, delay=5, max_delay=60, until="reserved")
    assert_type(await debounced.using(ttr=30, unique_for=600).put(mail), TaskJob[int])
    assert_type(job.is_new, bool)
    async with app.batch():
        debounced.put_on_success(mail)
    with app.batch():
        app.tasks["greet"].put_on_success("Ada")

    App("shop", middleware=[open_counter])  # wrong
    App("shop", timeout="5")  # wrong
    app.task(retry_on=OSError())  # wrong
    app.task(dead_letter=print)  # wrong
    app.tasks["greet"] = greet  # wrong
    await send.put("ada@example.com")  # wrong
    await send.put()  # wrong
    await send.put(mail, cc=True)  # wrong
    await send.using(delay=60).put(mail, copy="yes")  # wrong
    send.using(dely=60)  # wrong
    send.using(delay="soon")  # wrong
    send.using(unique=7, until="done")  # wrong
    send.using(copy_to=["audit"])  # wrong
    greet.put_sync(7)  # wrong
    greet.put_on_success()  # wrong
    send.put(mail)  # wrong
    app.task(max_attempt=5)  # wrong
    app.task(max_attempts="5")  # wrong
    (await job.result()).upper()  # wrong
    app.state.append("Ada")  # wrong


async def count_words(text: str) -> int:
    return len(text.split())


async def use_steps(job: TaskJob[int], mail: Mail) -> None:
    answer = Signal("answer", Mail)
    either: Signal[int | str] = Signal("either", int | str)
    assert_type(await step("count", count_words, "a b"), int)
    assert_type(await step("lambda", lambda: count_words("a b")), int)
    assert_type(await step("length", len, "a b"), int)
    assert_type(step_sync("length", len, "a b"), int)
    assert_type(await answer.wait(), Mail)
    assert_type(answer.wait_sync(timeout=60), Mail | None)
    assert_type(await either.wait(), int | str)
    assert_type(await answer.send(job, mail), bool)
    assert_type(child := await greet.spawn("greet", "Ada"), Child[str])
    assert_type(await child.result(), str)
    await sleep("pause", 60)

    await step("count", count_words, 7)  # wrong
    step_sync("count", len)  # wrong
    sleep("pause", 60)  # wrong
    await sleep(60)  # wrong
    await answer.send(job, "yes")  # wrong
    print((await answer.wait(timeout=60)).to)  # wrong
    await greet.spawn("greet", 7)  # wrong


def use_client(queue: Client) -> None:
    assert_type(queue.put("mail", "hello", delay=60, copy_to=["audit"]), int)
    assert_type(queue.put_unique("mail", "hello", "a", replace=True, max_delay=60).is_new, bool)

    queue.put("mail", "hello", dely=60)  # wrong
    queue.put("mail", "hello", replace=True)  # wrong
    queue.put_many("mail", ["hello"], priority="high")  # wrong
    queue.put_unique("mail", "hello", "a", parent=7)  # wrong

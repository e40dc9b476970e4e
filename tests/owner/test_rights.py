"""A job is its submitter's: others neither end it nor use it, unless it was granted to them."""

from contextlib import aclosing

import pytest
import trio

from mesh.daemon.jobs.rights import Rights, User
from mesh.errors import JobNotFound, NotAllowed, PlanError, QuotaExceeded, RequestError
from mesh.identity.users.quota import Quota
from tests.support.owner import job_fakes
from tests.support.owner.coordinators import request
from tests.support.owner.registries import ADA, registry

BOB, OPS = User("bob"), User("ops", administrator=True)
ASKED = "toy", "auto", {"context": 64}


def events(made, user, job, tokens):
    message = request(tokens)
    message.job = job
    return job_fakes.generate(made._view, message, user=user)


async def generate(made, user, job, tokens=1):
    return [event async for event in events(made, user, job, tokens)]


async def test_another_user_neither_ends_uses_nor_grants_a_job_and_is_told_whom_to_ask(tmp_path, autojump_clock):
    async with registry(tmp_path) as made:
        job = made.submit(ADA, *ASKED).id
        with pytest.raises(NotAllowed, match=f"job {job} is ada's: ask ada or an administrator to end it"):
            made.cancel(BOB, job)
        with pytest.raises(NotAllowed, match="ask ada or an administrator to end it"):
            made.take_back(BOB, job)
        with pytest.raises(NotAllowed, match=f"ask ada for `mesh grant {job} bob`"):
            await generate(made, BOB, job)
        with pytest.raises(NotAllowed, match="to grant it"):
            made.grant(BOB, job, ["bob"])
        with pytest.raises(JobNotFound):
            made.cancel(BOB, "other")
        assert not made.get(job).job.ended


async def test_a_grant_lets_a_user_send_requests_and_no_more(tmp_path, autojump_clock):
    async with registry(tmp_path) as made:
        job = made.submit(ADA, *ASKED).id
        made.grant(ADA, job, ["bob"])
        made.grant(OPS, job, ["eve"])
        assert await generate(made, BOB, job) and await generate(made, User("eve"), job)
        for end in (made.cancel, made.take_back, made.take_back):
            with pytest.raises(NotAllowed):
                end(BOB, job)
        made.cancel(OPS, job)
        with trio.fail_after(60):
            await made.get(job).job.changed()
        assert made.get(job).job.state == "cancelled"


async def test_a_model_that_is_served_is_shared_only_with_those_who_may_use_the_job(tmp_path, autojump_clock):
    async with registry(tmp_path) as made:
        first, _ = await made.share(ADA, *ASKED)
        second, shared = await made.share(BOB, *ASKED)
        assert not shared and second is not first
        made.grant(ADA, first.id, ["eve"])
        eve = User("eve")
        assert await made.share(eve, *ASKED) == (first, True)
        # Whoever asks for it on behalf of others needs a job that can be granted.
        third, shared = await made.share(eve, *ASKED, others=["bob"])
        assert not shared and third.rights.submitter == "eve" and third.rights.granted == {"bob"}
        # Each takes back what each submitted; the last submission takes the job with it.
        made.take_back(eve, first.id)
        with pytest.raises(NotAllowed):
            made.take_back(eve, first.id)
        assert made.get(first.id).may_be_shared
        made.take_back(ADA, first.id)
        assert not made.get(first.id).may_be_shared


async def test_a_priority_that_may_end_jobs_of_others_takes_an_administrator(tmp_path, autojump_clock):
    async with registry(tmp_path) as made:
        with pytest.raises(NotAllowed, match="priority 3 may end other users' jobs"):
            made.submit(ADA, "toy", "auto", {"priority": 3})
        assert made.submit(ADA, "toy", "auto", {"priority": -3}).priority == -3
        assert made.submit(OPS, "toy", "auto", {"priority": 3}).priority == 3


async def test_quotas_count_jobs_requests_memory_and_tokens_of_one_user(tmp_path, autojump_clock):
    async with registry(tmp_path) as made:
        one = User("one", quota=Quota(jobs=1, requests=1, tokens_per_minute=40))
        job = made.submit(one, *ASKED)
        with pytest.raises(QuotaExceeded, match="one has 1 of 1 jobs"):
            made.submit(one, *ASKED)
        made.submit(BOB, *ASKED)
        async with aclosing(events(made, one, job.id, 1)) as first:
            await anext(first)
            with pytest.raises(QuotaExceeded, match="1 of 1 requests"):
                await generate(made, one, job.id)
        await made.wait_planned(one, job)
        assert await generate(made, one, job.id, 20)
        with pytest.raises(QuotaExceeded, match="try again in") as refused:
            await generate(made, one, job.id, 40)
        assert f"in {refused.value.retry_after_s} s" in str(refused.value)
        await trio.sleep(60)
        assert await generate(made, one, job.id, 10)
        small = User("small", quota=Quota(memory_bytes=1000))
        with pytest.raises(QuotaExceeded, match="a quota of 1000 B: ask for less context"):
            await made.wait_planned(small, made.submit(small, *ASKED))


@pytest.mark.parametrize("limit", ["jobs", "memory_bytes"])
async def test_a_users_idle_model_makes_room_in_the_quota(tmp_path, autojump_clock, limit):
    async def load(user, asked=ASKED):
        job = made.submit(user, *asked)
        await made.wait_planned(user, job)
        await job.wait_ready()
        made.take_back(user, job.id, keep_alive_s=1000)
        return job

    async with registry(tmp_path) as made:
        first = await load(User("one"))
        one = User("one", quota=Quota(**{limit: 1 if limit == "jobs" else first.claimed_bytes * 3 // 2}))
        async with aclosing(events(made, one, first.id, 40)) as answer:
            await anext(answer)
            with pytest.raises(QuotaExceeded):
                await load(one)
        await made.get(first.id).requests.idle()
        await job_fakes.reported()
        with pytest.raises(PlanError):
            await load(one, (*ASKED[:2], {"stages": 99}))
        assert not first.withdrawn
        await made.wait_planned(one, made.submit(one, *ASKED))
        await trio.sleep(1)
        assert first.state == "cancelled"


def test_what_is_no_users_name_is_not_granted():
    with pytest.raises(RequestError, match="write the name that the user's token was created with"):
        Rights("ada").grant(["bob", "a b"])


def test_a_local_account_withdraws_its_submission_at_a_successor_under_another_name():
    rights = Rights("local@a")
    for user in (User("local@a", administrator=True), BOB):
        rights.submitted(user)
    assert not rights.take_back("job", OPS)
    for _ in range(2):
        assert not rights.take_back("job", User("local@b", administrator=True))
    assert +rights.submissions == {"bob": 1}


@pytest.mark.parametrize(
    ("submitter", "granted", "when_open", "when_closed"),
    [
        ("local@a", [], True, False),
        ("local@a", ["kim"], False, False),
        ("local@a", ["local@b"], True, True),
        ("local@b", ["kim"], True, True),
        ("ada", [], False, False),
        ("ada", ["@members"], True, True),
    ],
)
def test_members_may_use_what_an_account_serves_unless_it_names_its_users(submitter, granted, when_open, when_closed):
    rights, account = Rights(submitter), User("local@b", through="b")
    rights.grant(granted)
    assert (rights.may_use(account, is_open=True), rights.may_use(account, is_open=False)) == (when_open, when_closed)
    assert rights.owned_by(account) == (submitter == account.name)
    assert not rights.may_use(BOB, is_open=True)


def test_a_closed_cluster_names_the_command_that_opens_it_and_a_grant_locks_no_member_out():
    rights, account = Rights("local@a"), User("local@b", through="b")
    with pytest.raises(NotAllowed, match="`mesh cluster open`"):
        rights.check_use("job", account, is_open=False)
    rights.grant(["bob"], is_later=True)
    rights.check_use("job", account, is_open=True)
    assert rights.may_use(BOB, is_open=False) and not rights.may_use(account, is_open=False)  # once it is closed again
    assert Rights("local@a", set(rights.published)).may_use(account, is_open=True)


async def test_a_submission_for_named_users_joins_no_job_that_members_may_use(tmp_path, autojump_clock):
    async with registry(tmp_path) as made:
        made.is_open, account = lambda: True, User("local@a")
        public, _ = await made.share(account, *ASKED)
        private, shared = await made.share(account, *ASKED, others=["bob", "local@b"])
        assert not shared and not public.rights.granted and private.rights.published == ["local@b"]
        assert await made.share(account, *ASKED, others=["@members"]) == (public, True)
        assert (await made.share(account, *ASKED, others=["bob"]))[0] is not public

"""Any sequence of commands gives the rights of a model that knows only the set of a job's submissions and grants."""

from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from mesh.daemon.jobs.rights import Rights, User
from mesh.errors import NotAllowed
from tests.support.stateful import finds_a_bug, holds

ACCOUNTS = {"local@hub", "local@kim", "local@new"}
USERS = {name: User(name, administrator=name == "ops") for name in ("local@hub", "ada", "ops", "bob", "local@kim")}
users = st.sampled_from(list(USERS))
names = st.frozensets(st.sampled_from(["@members", "bob", "local@hub", "local@kim"]), max_size=2)


def people(named):
    return {*named, *ACCOUNTS} - {"@members"} if "@members" in named else set(named)


@dataclass
class Model:
    submitter: str
    named: set = field(default_factory=set)
    grants: set = field(default_factory=set)
    holders: list = field(default_factory=list)

    def users(self, is_open):
        by_policy = ACCOUNTS if is_open and self.submitter in ACCOUNTS and not self.named else ()
        return people({self.submitter, "ops", *self.named, *self.grants, *by_policy})


class Jobs(RuleBasedStateMachine):
    """The jobs of one model at one peer."""

    def __init__(self):
        super().__init__()
        self.jobs = []

    @rule(user=users, others=names)
    def submit(self, user, others):
        asked = {"user": USERS[user], "others": others, "adds_name": False, "is_open": True}
        joined = next((job for job in self.jobs if job[0].may_join(**asked)), None)
        if joined is None:
            self.jobs.append((Rights(user), Model(user)))
        rights, model = joined or self.jobs[-1]
        before, may_widen = model.users(True), user == model.submitter and not model.named
        rights.submitted(USERS[user], others)
        model.named |= others
        model.holders.append(user)
        if joined:
            assert before <= model.users(True) if may_widen else before == model.users(True)
        if others:
            assert model.users(True) == model.users(False) == people({user, "ops", *others})
        else:
            assert model.users(True) >= (ACCOUNTS if user in ACCOUNTS else {user})
        assert rights.may_join(**asked), "the same command starts no second copy"

    @precondition(lambda self: self.jobs)
    @rule(which=st.integers(0, 9), others=names)
    def grant(self, which, others):
        rights, model = self.jobs[which % len(self.jobs)]
        rights.grant(others, is_later=True)
        model.grants |= others

    @precondition(lambda self: self.jobs)
    @rule(which=st.integers(0, 9), user=users)
    def withdraw(self, which, user):
        rights, model = self.jobs[which % len(self.jobs)]
        if user in model.holders:
            model.holders.remove(user)
        elif user not in (model.submitter, "ops"):
            with pytest.raises(NotAllowed):
                rights.take_back("job", USERS[user])
            return
        assert rights.take_back("job", USERS[user]) == (not model.holders)
        self.jobs = [job for job in self.jobs if job[1].holders]

    @invariant()
    def all_peers_agree_with_the_model_under_either_policy(self):
        for rights, model in self.jobs:
            assert {name for name, user in USERS.items() if rights.owned_by(user)} == {model.submitter, "ops"}
            gossiped = Rights.from_published(rights.submitter, rights.published if rights.granted else None)
            for is_open in (False, True):
                allowed = model.users(is_open)
                assert all(rights.may_use(USERS[name], is_open=is_open) == (name in allowed) for name in USERS)
                assert all(gossiped.may_use(User(name), is_open=is_open) == (name in allowed) for name in ACCOUNTS)


def test_rights_follow_from_submissions_grants_and_policy_in_any_order():
    holds(Jobs, examples=100)


def test_the_model_finds_a_submission_that_joins_any_job_of_its_user(monkeypatch):
    monkeypatch.setattr(Rights, "may_join", lambda self, user, **_: self.may_use(user, is_open=False))
    finds_a_bug(Jobs)


def test_a_submission_for_named_users_closes_a_model_that_a_request_has_loaded():
    rights = Rights("ada", is_on_request=True)
    rights.submitted(USERS["ada"])
    assert rights.grants_on_request(USERS["bob"])
    rights.submitted(USERS["ada"], ["ada"])
    assert not rights.grants_on_request(USERS["bob"])


def test_the_account_of_a_site_that_takes_a_job_over_may_only_end_it():
    heir = User("local@hub", administrator=True)
    rights = Rights("local@kim", is_inherited=True)
    rights.submitted(USERS["local@kim"], ["local@kim"])
    assert not rights.may_use(heir, is_open=True) and not rights.may_join(heir, (), adds_name=False, is_open=True)
    assert rights.may_use(USERS["local@kim"], is_open=True) and rights.may_use(USERS["ops"], is_open=True)
    with pytest.raises(NotAllowed):
        rights.check_own("job", heir, "grant")
    assert not rights.take_back("job", heir) and rights.submissions["local@kim"] == 1
    rights.check_end("job", heir)


@pytest.mark.parametrize("is_open", [True, False])
def test_the_account_of_a_site_that_takes_a_job_over_joins_it_only_in_an_open_cluster(is_open):
    rights = Rights("local@kim", is_inherited=True)
    rights.submitted(USERS["local@kim"])
    assert rights.may_join(User("local@hub", administrator=True), (), adds_name=False, is_open=is_open) == is_open
    assert not rights.may_join(User("local@hub"), (), adds_name=False, is_open=is_open)

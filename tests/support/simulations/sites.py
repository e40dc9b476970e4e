"""The real control plane of a few sites in virtual time, for tests that act step by step."""

from contextlib import contextmanager

from mesh.scenarios import build_scenario
from simulations.peers.checks import ALWAYS, HEALED
from simulations.peers.tokens import tokens_of
from simulations.peers.user import Client
from simulations.peers.virtual.process import VirtualProcess, chance_of, deterministic
from simulations.seeds.faults import Fault
from simulations.seeds.toy import Scenario

SITES = ("a", "b", "c")


class Sites:
    """Sites with 6 GiB each, of which the model needs two. Every second is checked as in any simulation."""

    def __init__(self, memory_gib, **scenario):
        self.simulation = Scenario(1, memory_gib, users=0, **scenario).simulation()
        self.sites = self.simulation.sites
        self._chance = chance_of(1, "client")
        #: Processes that a test has started, and that may outlive it.
        self.clients = []

    def close(self):
        for client in self.clients:
            client.kill()
        self.simulation.close()

    def wait(self, seconds):
        assert self.simulation.passes(self.simulation.clock.now_s + seconds), self.simulation.wrongs

    def until(self, condition, within_s=40):
        for _ in range(within_s * 4):
            if condition():
                return
            self.wait(0.25)
        raise AssertionError(f"not within {within_s} s: {self.jobs()}")

    def start(self, names, gap_s=0.1):
        for name in names:
            self.simulation.restart([name])
            self.wait(gap_s)

    def stop(self, names, how="kill", gap_s=0.0):
        for name in names:
            getattr(self.sites[name], how)()
            self.wait(gap_s)
        self.until(lambda: not any(self.sites[name].runs for name in names))

    def begin(self, kind, for_s, site):
        given = Scenario(1, dict.fromkeys(self.sites, 1), (Fault(kind, 0, for_s, (site,)),))
        (fault,) = build_scenario(given.document()).faults
        self.simulation.inject(fault)

    def jobs(self):
        return [
            each.job for site in self.sites.values() if site.runs for each in site.registry or () if not each.job.ended
        ]

    def served(self):
        """The only job of the mesh, once it is ready and has stayed so."""
        for _ in range(2):
            self.wait(4)
            self.until(lambda: [job.state for job in self.jobs()] == ["ready"])
        return self.jobs()[0]

    def ask(self, site, work, user="", **patience):
        """What a client at a site gets from `work(client)`, as its account or with the token of `user`."""
        found = []

        async def run():
            client = Client(self.simulation.identities, process, self._chance, user)
            try:
                found.append(await work(client))
            finally:
                client.close()

        process = VirtualProcess(self.simulation.clock, "client", site, run, on_end=found.append)
        self.until(lambda: found, **patience)
        if isinstance(found[0], BaseException):
            raise found[0]
        return found[0]

    def submit(self, constraints=None, **more):
        self.ask("a", lambda client: client.submit("toy", "auto", constraints, **more))
        return self.served()

    def cancel(self, site, job, **how):
        async def cancel(client):
            await (await client.job(job.id)).cancel(**how)

        self.ask(site, cancel)

    def answers(self, site, job, user=""):
        async def generate(client):
            return (await (await client.job(job.id)).generate([20, 21], max_tokens=3, ignore_eos=True)).token_ids

        return list(self.ask(site, generate, user)) == tokens_of("toy", [20, 21], 3)


@contextmanager
def running(names=SITES, gib=6.0, **settings):
    with deterministic(1):
        mesh = Sites(dict.fromkeys(names, gib))
        try:
            for name, own in settings.items():
                mesh.sites[name].settings = own
            mesh.start(names)
            mesh.wait(6)
            yield mesh
            assert not [wrong for check in (*ALWAYS, *HEALED[2:]) for wrong in check(mesh.simulation)]
        finally:
            mesh.close()

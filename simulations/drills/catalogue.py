"""The list of drills, each with its steps and timing. The checks are in `record`."""

from __future__ import annotations

from simulations.drills.drill import Act, Drill, DrillStep, Role
from simulations.drills.record import left, mirrored, stayed, waited_for_no_weights

#: Tokens before the first step: enough for a steady rate, few enough that most of the answer is still to come.
UNDER_WAY = 12
#: Tokens of an answer that is long enough to last from the first restart to the last.
THROUGHOUT = 800

#: This drill starts its own sites. Its steps are in `simulations.drills.upgrade`.
ROLLING_UPGRADE = Drill(
    "rolling-upgrade", "sites of the earlier release are upgraded one after the other, under load", ()
)
#: So does this one: see `simulations.drills.two_homes`.
TWO_HOMES = Drill("two-homes", "two homes and a hub share a model through reboots, new addresses and a night", ())
#: And these: see `simulations.drills.sleep_and_wake` and `simulations.drills.lose_region`.
SLEEP_AND_WAKE = Drill("sleep-and-wake", "a PC and a priced machine sleep, wake for requests, and one is preempted", ())
LOSE_REGION = Drill("lose-region", "kill -9 of the region with the job's owner and the authority, under load", ())
#: Its sites are those of `simulations.drills.slow_links`.
SLOW_LINKS = Drill(
    "slow-links",
    "weights take minutes to travel: SIGSTOP of a site for 5 s, and kill -9 once the spare copy is in place",
    (
        DrillStep(Act.STOP, (Role.LAST,), UNDER_WAY),
        DrillStep(Act.CONTINUE, (Role.LAST,), after_s=5.0, settled=True),
        DrillStep(Act.KILL, (Role.LAST,), UNDER_WAY, after_spares=True),
    ),
    (left, waited_for_no_weights),
)

DRILLS = {
    drill.name: drill
    for drill in (
        Drill(
            "kill-stage",
            "kill -9 of the site with the last stage, daemon and workers together",
            (DrillStep(Act.KILL, (Role.LAST,), UNDER_WAY),),
            (left,),
        ),
        Drill(
            "kill-middle",
            "kill -9 of a site in the middle of the ring",
            (DrillStep(Act.KILL, (Role.OTHER,), UNDER_WAY),),
            (left,),
        ),
        Drill(
            "kill-two",
            "kill -9 of two sites at once",
            (DrillStep(Act.KILL, (Role.LAST, Role.OTHER), UNDER_WAY),),
            (left,),
        ),
        Drill(
            "kill-owner",
            "kill -9 of the site that owns the job, to which the client talks",
            (DrillStep(Act.KILL, (Role.OWNER,), UNDER_WAY),),
            (left,),
        ),
        Drill(
            "kill-entry",
            "kill -9 of the site to which the client talks; the job's owner is another one",
            (DrillStep(Act.KILL, (Role.LAST,), UNDER_WAY),),
            (left,),
            entry=Role.LAST,
        ),
        Drill(
            "kill-standby",
            "kill -9 of a site that only stands by, which nobody must notice",
            (DrillStep(Act.KILL, (Role.STANDBY,), UNDER_WAY),),
            (stayed,),
            constraints={"standbys": 1},
        ),
        Drill(
            "kill-mirrored",
            "kill -9 of a site with a stage that a standby mirrors",
            (DrillStep(Act.KILL, (Role.MIRRORED,), UNDER_WAY),),
            (left, mirrored),
            constraints={"standbys": 1, "mirror": True},
        ),
        Drill(
            "kill-mirrored-workers",
            "kill -9 of the workers of a stage that a standby mirrors; their daemon lives",
            (DrillStep(Act.KILL_WORKERS, (Role.MIRRORED,), UNDER_WAY),),
            (mirrored,),
            constraints={"standbys": 1, "mirror": True},
        ),
        Drill(
            "kill-workers",
            "kill -9 of a site's workers; its daemon lives",
            (DrillStep(Act.KILL_WORKERS, (Role.LAST,), UNDER_WAY),),
        ),
        Drill(
            "stop-workers",
            "SIGSTOP of a site's workers, which hang from then on; its daemon lives",
            (DrillStep(Act.STOP_WORKERS, (Role.LAST,), UNDER_WAY),),
        ),
        Drill(
            "stop-stage",
            "SIGSTOP of a whole site, which breaks no connection, and SIGCONT 10 s later",
            (DrillStep(Act.STOP, (Role.LAST,), UNDER_WAY), DrillStep(Act.CONTINUE, (Role.LAST,), after_s=10.0)),
        ),
        Drill(
            "stop-owner",
            "SIGSTOP of the site that owns the job, to which the client talks, and SIGCONT 10 s later",
            (DrillStep(Act.STOP, (Role.OWNER,), UNDER_WAY), DrillStep(Act.CONTINUE, (Role.OWNER,), after_s=10.0)),
        ),
        Drill(
            "stop-entry",
            "SIGSTOP of the site to which the client talks, which has no stage, and SIGCONT 10 s later",
            (DrillStep(Act.STOP, (Role.STANDBY,), UNDER_WAY), DrillStep(Act.CONTINUE, (Role.STANDBY,), after_s=10.0)),
            (stayed,),
            constraints={"standbys": 1},
            entry=Role.STANDBY,
        ),
        Drill(
            "drain",
            "a site is drained under load, and takes work again later",
            (DrillStep(Act.DRAIN, (Role.LAST,), UNDER_WAY), DrillStep(Act.UNDRAIN, (Role.LAST,), after_s=12.0)),
            (left,),
        ),
        Drill(
            "leave",
            "SIGTERM of a site that serves a stage, and its return under load",
            (
                DrillStep(Act.LEAVE, (Role.LAST,), UNDER_WAY),
                DrillStep(Act.START, (Role.LAST,), after_s=1.0, settled=True),
            ),
            streams=2,
        ),
        Drill(
            "rolling-restart",
            "SIGTERM and a new start of every site, one after the other, under load",
            tuple(
                step
                for role in (Role.LAST, Role.OTHER, Role.OWNER)
                for step in (
                    DrillStep(Act.LEAVE, (role,), UNDER_WAY),
                    DrillStep(Act.START, (role,), settled=True),
                )
            ),
            streams=2,
            tokens=THROUGHOUT,
        ),
        ROLLING_UPGRADE,
        TWO_HOMES,
        SLEEP_AND_WAKE,
        LOSE_REGION,
        SLOW_LINKS,
        Drill(
            "partition",
            "a site is cut off from all others, and comes back 15 s later",
            (
                DrillStep(Act.CUT, (Role.LAST,), UNDER_WAY),
                DrillStep(Act.HEAL, (Role.LAST,), after_s=15.0, settled=True),
            ),
        ),
        Drill(
            "one-way",
            "a site hears the others, and they do not hear it, for 15 s",
            (
                DrillStep(Act.MUTE, (Role.LAST,), UNDER_WAY),
                DrillStep(Act.HEAL, (Role.LAST,), after_s=15.0, settled=True),
            ),
        ),
        Drill(
            "loss",
            "a site's links lose a tenth of all packets, which is no reason to leave it",
            (DrillStep(Act.LOSE, (Role.LAST,), UNDER_WAY),),
            (stayed,),
        ),
        Drill(
            "narrow",
            "a site's links collapse to 1 Mbit/s, which is enough for tokens",
            (DrillStep(Act.NARROW, (Role.LAST,), UNDER_WAY),),
            (stayed,),
        ),
        Drill(
            "router-restart",
            "the router of a site behind NAT is off for 2 s, and forgets its mappings",
            (DrillStep(Act.RESTART_ROUTER, (Role.LAST,), UNDER_WAY),),
        ),
        Drill(
            "router-address",
            "the router of a site behind NAT restarts, and has a new public address",
            (DrillStep(Act.READDRESS_ROUTER, (Role.LAST,), UNDER_WAY),),
        ),
        Drill(
            "kill-relay",
            "kill -9 of the relay between sites behind NAT; another one is there",
            (DrillStep(Act.KILL_RELAY, (Role.LAST,), UNDER_WAY),),
        ),
        Drill(
            "full-disk",
            "no site can write to its disk any more, and then one is killed",
            (DrillStep(Act.FILL, (Role.OWNER,), UNDER_WAY), DrillStep(Act.KILL, (Role.LAST,), after_s=1.0)),
        ),
    )
}

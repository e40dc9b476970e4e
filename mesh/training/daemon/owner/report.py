"""The progress report of a training job, as a document of plain values for its user. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from statistics import median
from typing import Any, Final

#: How many rounds `history` keeps.
HISTORY: Final = 100
#: The most warnings that are kept.
WARNINGS: Final = 10
#: The next round's duration is predicted as the median of this many recent rounds.
RECENT: Final = 5


class TrainingReport:
    """Accumulates the reports of the leading member (`mesh.training.rounds`) into a training's progress document."""

    def __init__(self, rounds: int, strategy: str, before: Mapping[str, Any]) -> None:
        """`before` is the progress report to continue from, written by the job's former owner; empty for a new job."""
        self._document: dict[str, Any] = {
            "strategy": strategy,
            "rounds": rounds,
            "round": 0,
            "loss": None,
            "tokens": 0,
            "tokens_per_s": 0.0,
            "sent_bytes": 0,
            "round_s": 0.0,
            "took_part": {},
            "learnt_from": [],
            "late": [],
            "blamed": {},
            "epsilon": {},
            "predicted_round_s": 0.0,
            "predicted_sent_bytes": 0,
            "why": "",
            **before,
        }
        #: The exchanges of the present round so far, as one report.
        self._begun: Mapping[str, Any] | None = None
        self._recent_s: deque[float] = deque(maxlen=RECENT)
        self._history: deque[list[float]] = deque(self._document.pop("history", ()), maxlen=HISTORY)

    @property
    def round(self) -> int:
        """The number of completed rounds."""
        return int(self._document["round"])

    @property
    def learnt_from(self) -> frozenset[str]:
        """The sites whose updates were part of any round."""
        return frozenset(self._document["learnt_from"])

    @property
    def empty(self) -> frozenset[str]:
        """The sites that have nothing to train on."""
        return frozenset(self._document.get("empty", ()))

    def has_no_data(self, site: str, why: str) -> None:
        """Record that a site has nothing to train on, and tell the user."""
        self._document["empty"] = sorted({*self.empty, site})
        self.warn(f"{site} does not take part: {why}")

    @property
    def is_compared(self) -> bool:
        """Whether the sites of a pipeline were found to have the same data."""
        return bool(self._document.get("is_compared"))

    def compared(self) -> None:
        """Record that the sites of a pipeline have the same data."""
        self._document["is_compared"] = True

    @property
    def is_planned(self) -> bool:
        """Whether the training's strategy and its predicted time and traffic have been recorded (by `plan`)."""
        return bool(self._document["why"])

    @property
    def has_warnings(self) -> bool:
        """Whether there is a warning for the user."""
        return bool(self._document.get("warnings"))

    def plan(self, strategy: str, round_s: float, sent_bytes: int, why: str) -> None:
        """Record the strategy, the reason for it, and a round's predicted time and traffic, before the first round."""
        self._document |= {"strategy": strategy, "predicted_round_s": round(round_s, 3)}
        self._document |= {"predicted_sent_bytes": sent_bytes, "why": why}

    def reached(self, number: int) -> None:
        """Record that at least `number` rounds are complete, whichever site reported that."""
        self._document["round"] = max(self.round, number)

    def rewind(self, number: int) -> None:
        """Record that the training goes on from a checkpoint of `number` rounds, and forget the rounds after it."""
        self._history = deque((each for each in self._history if each[0] <= number), maxlen=HISTORY)
        self._document["round"] = number
        if held_out := self._document.get("held_out_history"):
            self._document["held_out_history"] = [each for each in held_out if each[0] <= number]

    def private(self, site: str, epsilon: float) -> None:
        """Record the differential privacy budget (epsilon) that a site has spent so far."""
        self._document["epsilon"] = {**self._document["epsilon"], site: epsilon}

    def warn(self, warning: str) -> None:
        """Add a warning for the user to the training's report, unless it is already there."""
        self._document["warnings"] = list(dict.fromkeys([*self._document.get("warnings", ()), warning[:500]]))[
            :WARNINGS
        ]

    def evaluated(self, site: str, number: int, tokens: int, loss: float) -> None:
        """Record a site's mean loss on its held-out data after `number` rounds."""
        sites = {**self._document.get("held_out", {}), site: {"round": number, "tokens": max(1, tokens), "loss": loss}}
        same = [each for each in sites.values() if each["round"] == number]
        mean = sum(each["loss"] * each["tokens"] for each in same) / sum(each["tokens"] for each in same)
        history = sorted({**dict(self._document.get("held_out_history", ())), number: mean}.items())[-HISTORY:]
        self._document |= {
            "held_out": sites,
            "held_out_loss": history[-1][1],
            "held_out_history": [*map(list, history)],
        }

    def add(self, exchange: Mapping[str, Any], exchanges: int) -> bool:
        """Add the report of one of a round's `exchanges`, and return whether that completes the round.

        Raises KeyError, TypeError or ValueError for a malformed report.
        """
        begun, self._begun = self._begun, None
        self._document["learnt_from"] = sorted(self.learnt_from.union(map(str, exchange["sites"])))
        number, rest = divmod(int(exchange["round"]), exchanges)
        if begun is not None and int(begun["round"]) // exchanges == (int(exchange["round"]) - 1) // exchanges:
            exchange = _joined(begun, exchange)
        if rest:
            self._begun = exchange
        else:
            self._end({**exchange, "round": number})
        return not rest

    def _end(self, exchange: Mapping[str, Any]) -> None:
        seconds = float(exchange["seconds"])
        self._recent_s.append(seconds)
        tokens, loss = int(exchange["tokens"]), float(exchange["loss"])
        self._document |= {
            "round": max(self.round, int(exchange["round"])),
            "loss": loss,
            "tokens": int(exchange["all_tokens"]),
            "tokens_per_s": round(tokens / seconds, 1) if seconds else 0.0,
            "sent_bytes": int(exchange["all_sent_bytes"]),
            "round_s": round(seconds, 3),
            "exchange_s": float(exchange["exchange_s"]),
            "took_part": dict(exchange["sites"]),
            "late": list(exchange["late"]),
            "blamed": {**self._document["blamed"], **exchange["blamed"]},
            "predicted_round_s": round(median(self._recent_s), 3),
        }
        self._history.append([int(exchange["round"]), round(loss, 5)])

    def document(self, sites: Mapping[str, str], left_out: Mapping[str, str]) -> dict[str, Any]:
        """The training's progress report, with the current `sites` and their devices, and why others are `left_out`."""
        return {
            **self._document,
            "sites": sorted(sites),
            "devices": dict(sites),
            "left_out": dict(left_out),
            "history": list(self._history),
        }


def _joined(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the reports of two exchanges between sites that belong to the same training round."""
    sums = {key: float(first[key]) + float(second[key]) for key in ("seconds", "exchange_s", "tokens")}
    sites = dict(first["sites"])
    for site, work in dict(second["sites"]).items():
        sites[site] = {key: work[key] + sites[site][key] for key in ("steps", "tokens")} if site in sites else work
    return {
        **second,
        **sums,
        "loss": sum(float(each["loss"]) * each["tokens"] for each in (first, second)) / max(1.0, sums["tokens"]),
        "sites": sites,
        "late": sorted({*first["late"], *second["late"]}),
        "blamed": {**first["blamed"], **second["blamed"]},
    }

"""What leaders tell each other of transactions whose callers may be gone."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

import pytest

from marble._core.raft import Proposal
from marble.errors import OutcomeUnknownError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.joint_changes import JointStep, StepKind
from marble.node.joint_changes import JointTransactions

HOLDS, DECIDES = 1024, 1025


class Host:
    """Takes itself for the leader of `HOLDS`."""

    def __init__(self) -> None:
        self.offered: list[Future[Any]] = []
        self.told: list[JointStep] = []

    def leads(self, group: int) -> bool:
        return group == HOLDS

    def offer_to(self, group: int, proposal: Proposal) -> Future[Any]:
        self.offered.append(Future())
        return self.offered[-1]

    def tell(self, proposal: Proposal, nodes: Sequence[int] | None = None) -> None:
        self.told.append(payload.decode_step(proposal.payload))


@pytest.mark.parametrize("still_leads", [True, False])
def test_only_who_still_leads_says_that_nothing_is_held(still_leads: bool) -> None:
    """Another may hold something by now. If the decision were forgotten, that one would hear that it was given up."""
    host, machine = Host(), TableMachine()
    joint = JointTransactions(host, lambda group: machine, lambda group: (1, 2, 3), tick_ms=100)
    for transaction in (5, 6):
        joint.hear(JointStep(StepKind.CHECK, group=HOLDS, numbers=(transaction,), sender=DECIDES))
    joint.go_on()
    assert host.told == []
    [entry] = host.offered
    if still_leads:
        entry.set_result(None)
    else:
        entry.set_exception(OutcomeUnknownError("nobody answers"))
    done = [JointStep(StepKind.DONE, group=DECIDES, numbers=(each,), sender=HOLDS) for each in (5, 6)]
    assert host.told == (done if still_leads else [])

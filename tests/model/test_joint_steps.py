"""What the caller of a transaction over several groups is told when a part has no answer."""

from __future__ import annotations

import pytest

from marble.errors import ForbiddenError, MarbleError, OutcomeUnknownError, UnauthenticatedError, UnavailableError
from marble.model.joint_changes import StepKind, carried_out


@pytest.mark.parametrize(
    ("cause", "told"),
    [
        (None, UnavailableError),
        (ForbiddenError("may not write"), ForbiddenError),
        (UnauthenticatedError("unknown token"), UnauthenticatedError),
    ],
)
def test_who_has_lost_his_rights_is_not_told_to_retry(cause: MarbleError | None, told: type[MarbleError]) -> None:
    unknown = OutcomeUnknownError("no answer")
    unknown.__cause__ = cause
    steps = carried_out(1, [0, 7])
    assert [step.kind for _, step in next(steps)] == [StepKind.HOLD]
    assert [step.kind for _, step in steps.send([unknown])] == [StepKind.DROP]
    with pytest.raises(told):
        steps.send([0])

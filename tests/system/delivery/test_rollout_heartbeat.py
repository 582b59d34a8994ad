"""`rollout --status` says whether the command that owns a rollout still runs."""

import json
import signal

import pytest

from tests.system.delivery.rig import Fleet

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_replaced_command_does_not_report_its_successor_as_stopped(fleet: Fleet) -> None:
    stage = fleet.namespace({"a": b"old"})
    fleet.machine("till", stage)
    rollout = fleet.rollout({"a": b"new"}, stage)

    def command_state() -> object:
        status = json.loads(fleet.run("rollout", "--status", "--json", "--stage", stage))
        return status["rollouts"][0]["command_state"]

    replaced = fleet.held_in_check(*rollout)
    successor = fleet.held_in_check(*rollout, "--continue")
    for command, state in ((replaced, "running"), (successor, "stopped")):
        command.process.send_signal(signal.SIGINT)
        command.ends_with(9)
        assert command_state() == state
    fleet.run("rollout", "--undo", "--stage", stage)
    assert fleet.keys(stage) == {"a": b"old"}, "the heartbeat is deleted, too"

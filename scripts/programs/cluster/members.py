"""Changes of the leader and of the members, with the requests that an operator would send."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path

from scripts.programs.cluster.data_directories import empty_member
from scripts.programs.cluster.node_status import ask_status, find_leader, http_request
from scripts.programs.cluster.signals import stop_node
from scripts.programs.cluster.state_file import CannotError, changing, read_state, write_state

# How long the other nodes may take to remove a member. They may have to elect a leader first, which
# takes up to 6 s, or longer if they have other faults.
REMOVE_SECONDS = 60.0
POLL_SECONDS = 0.1


def move_leader(directory: Path, successor: str) -> None:
    """Let the leader hand over to another node. Raises CannotError."""
    state = read_state(directory)
    found = find_leader(state)
    status = ask_status(state, state.node(successor))
    if found is None or status is None:
        raise CannotError("no node leads" if found is None else f"{successor} does not answer")
    leader, _ = found
    body = json.dumps({"node_id": status["node_id"]}).encode()
    path = "/admin/v1/leader/move"
    answer = http_request(leader, path, state.admin_token, "POST", body)
    if answer is None or answer[0] != 204:
        raise CannotError(f"{leader.name} does not hand over to {successor}: {answer}")


def remove_node(directory: Path, name: str) -> None:
    """Stop a node, remove it from the cluster, and delete its data."""
    stop_node(read_state(directory).node(name))
    remove_member(directory, name)
    with changing(directory):
        state = read_state(directory)
        node = state.node(name)
        write_state(directory, state.without(node))
    shutil.rmtree(node.directory, ignore_errors=True)  # the data may be lost already


def replace_node(directory: Path, name: str) -> None:
    """Remove a stopped node whose disk is lost, and make an empty one in its place."""
    remove_member(directory, name)
    empty_member(directory, name)


def remove_member(directory: Path, name: str) -> None:
    """Let the other nodes remove a stopped node from the cluster. Raises CannotError.

    If the node was the leader, wait until another node leads.
    """
    deadline = time.monotonic() + REMOVE_SECONDS
    reason = "no other node leads"
    while time.monotonic() < deadline:
        state = read_state(directory)
        found = find_leader(state)
        if found is not None:
            leader, status = found
            ids = [member["node_id"] for member in status["members"] if member["name"] == name]
            paths = [f"/admin/v1/members/{node}" for node in ids]
            if state.node(name).is_edge:
                paths = [f"/admin/v1/edges/{name}"]
            # An edge may be gone already, after `kvp2p edge remove`.
            done = {204, 404} if state.node(name).is_edge else {204}
            answers = [http_request(leader, path, state.admin_token, "DELETE") for path in paths]
            if all(answer is not None and answer[0] in done for answer in answers):
                return
            reason = f"{leader.name} answers {answers}"
        time.sleep(POLL_SECONDS)
    raise CannotError(f"{name} cannot be removed: {reason}")

"""The commands of the transcripts in `edges/`, and how they print the messages of the tree.

Each public method of `EdgeCommands` is a command. Messages arrive and timers fire during `run`. A
message takes 1 ms within the site, and 20 ms to or from the member m0.
"""

from functools import partial

from kvp2p.core.edges import messages
from kvp2p.core.edges.messages import Delta, EdgeMessage, Push, decode_signed
from kvp2p.core.ids import Version
from tests.core.edges.world import EdgeNode, Node, World

_NOTICES = {
    "upstream_changed": "takes {upstream} as its upstream",
    "upstream_silent": "gives up its silent upstream {upstream}",
    "edge_link_rejected": "rejects {peer}, and closes the link",
}


class EdgeCommands:
    """A real publisher machine, and the real edge machines of one site."""

    def __init__(self, output: list[str]) -> None:
        self._output = output
        self._world = World()
        self._edges: list[EdgeNode] = []
        self._written: dict[str, Version] = {}
        self._lossy: set[tuple[str, str]] = set()
        self._forgers: set[str] = set()

    def start(self, count: str) -> None:
        """Start the edges e0, e1, …, and wait until they form a tree and have got a heartbeat."""
        world = self._world
        self._edges = world.add_site(int(count))
        last = self._edges[-1]
        last.received.clear()
        world.run_until(lambda: last.got(Push))
        for node in world.nodes.values():
            node.notices.clear()
            node.filter = partial(self._on_send, node)
        self.state()

    def state(self) -> None:
        """Print the upstream of each edge, and what its readers see."""
        for edge in self._edges:
            values = {key: edge.value(key.encode()) for key in self._written}
            shown = "".join(f" {key}={value.decode()}" for key, value in values.items() if value)
            self._output.append(f"{edge.name}: upstream={edge.upstream}{shown}")

    def put(self, key: str) -> None:
        """Commit a new key with the value "honest". The key is also the name of its position."""
        self._written[key] = self._world.put(key.encode(), b"honest")

    def run(self, duration_ms: str) -> None:
        """Let time pass."""
        self._world.run(int(duration_ms) / 1_000)
        self._print_notices()

    def lose(self, sender: str, receiver: str) -> None:
        """Lose the deltas on one link, until `mend`."""
        self._lossy.add((sender, receiver))

    def mend(self) -> None:
        """Lose no more deltas."""
        self._lossy.clear()

    def forge(self, name: str) -> None:
        """Make an edge change the values in the deltas that it passes on."""
        self._forgers.add(name)

    def _on_send(self, sender: Node, receiver: Node, message: EdgeMessage) -> EdgeMessage | None:
        self._print_notices()
        is_lost = isinstance(message, Push) and (sender.name, receiver.name) in self._lossy
        text = self._describe(message) + " (lost)" * is_lost
        if isinstance(message, Push) and sender.name in self._forgers:
            forged = Push(message.signed.replace(b"honest", b"forged"))
            message, text = forged, text + " (forged)" * (forged != message)
        if text:
            self._output.append(f"{sender.name} -> {receiver.name}: {text}")
        return None if is_lost else message

    def _describe(self, message: EdgeMessage) -> str:
        """Return "" for handshakes and reports."""
        match message:
            case Push():
                delta = decode_signed(message.signed, Delta)
                keys = " ".join(key.decode() for _, key, _, _ in delta.writes)
                return f"Push [{keys}] after={self._position(delta.after)}"
            case messages.Graft():
                return f"Graft after={self._position(message.after)}"
            case messages.Announce():
                route = f"root={message.root} hops={message.hops}" if message.root else "no route"
                return f"Announce {self._position(message.position)} {route}"
            case messages.Prune() | messages.Lacks() | messages.More():
                return type(message).__name__
        return ""

    def _position(self, position: Version | None) -> str:
        keys = [key for key, version in self._written.items() if position and version <= position]
        return keys[-1] if keys else "start"

    def _print_notices(self) -> None:
        for edge in self._edges:
            for notice in edge.notices:
                if notice.kind in _NOTICES:
                    self._output.append(
                        f"{edge.name} {_NOTICES[notice.kind].format(**notice.fields)}"
                    )
            edge.notices.clear()

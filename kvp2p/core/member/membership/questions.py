"""Questions to one member, such as for its status, over any chain of links.

An operator may ask any node about a member to which that node has no link. So a question searches
for its member by flooding. A node with a link to the member asks only the member. Otherwise it asks
each peer that the question has not reached yet, and these do the same. So each path of links is
found. The answer, a *document*, travels back on the same path.

Keeps true
* No question travels in a loop. Its list `asked` grows with each link, up to ROSTER_ROWS_MAX nodes.
  A node that gets it again over another path answers that it has nothing.
* Each question gets one answer: the first document, or none when all peers have answered or
  QUESTION_MS_MAX is over. So a search for a dead member ends at once.
* A node remembers at most QUESTIONS_MAX questions [I9]. An idle cluster sends none.
* Questions pass between epochs, because operators must see both. That is safe, because they change
  no state [I11].

In and out: `AskMember`, `DocumentMade`, questions and answers in; `MakeDocument`, `DocumentFound`,
questions and answers out. The machine does not read the documents.
Source: the echo algorithm, Chang (1982). Here a node passes on the first document at once.
"""

from dataclasses import dataclass, field

from kvp2p.core.data.messages import MemberAnswer, Question
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import QUESTION_MS_MAX, QUESTIONS_MAX, ROSTER_ROWS_MAX
from kvp2p.core.member.events import AskMember, DocumentFound, MakeDocument
from kvp2p.core.member.shared_state import SharedState, Timer


@dataclass(slots=True)
class _Search:
    """`asker` is a peer, or the number of a local request. `awaited` has the nodes that may still
    answer, and is empty when the asker has its answer.
    """

    asker: NodeId | int
    awaited: set[NodeId] = field(default_factory=set)


class Questions:
    """Asks, passes on and answers questions."""

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self._searches: dict[int, _Search] = {}

    def ask(self, event: AskMember) -> None:
        """Begin to search for a member, on behalf of a local request."""
        number = int.from_bytes(self.shared.random.randbytes(8), "big") >> 1
        question = Question(number, event.member, event.what, (self.shared.me.node,))
        self.on_question(event.request, question)

    def on_question(self, asker: NodeId | int, question: Question) -> None:
        """Answer a question, or pass it on."""
        shared, number = self.shared, question.number
        if number in self._searches or len(self._searches) >= QUESTIONS_MAX:
            self._answer(asker, number, b"")
            return
        search = self._searches[number] = _Search(asker)
        shared.set_timer(Timer.QUESTION, QUESTION_MS_MAX, number)
        if question.member == shared.me.node:
            search.awaited.add(shared.me.node)
            shared.emit(MakeDocument(number, question.what))
            return
        peers = self._next_peers(question)
        passed = Question(number, question.member, question.what, (*question.asked, *peers))
        search.awaited.update(peers)
        for peer in peers:
            shared.send(peer, passed)
        if not peers:
            self._answer(asker, number, b"")

    def _next_peers(self, question: Question) -> list[NodeId]:
        peers = [
            node
            for node, peer in self.shared.peers.items()
            if not peer.is_refused and node not in question.asked
        ]
        chosen = [question.member] if question.member in peers else peers
        return chosen[: ROSTER_ROWS_MAX - len(question.asked)]

    def on_answer(self, node: NodeId, number: int, document: bytes) -> None:
        """Handle the answer of a peer, or of this node's own host."""
        search = self._searches.get(number)
        if search is None or node not in search.awaited:
            return
        search.awaited.remove(node)
        if document or not search.awaited:
            search.awaited.clear()
            self._answer(search.asker, number, document)

    def on_peer_down(self, peer: NodeId) -> None:
        """Stop waiting for a peer."""
        for number in self._searches:
            self.on_answer(peer, number, b"")

    def on_timeout(self, number: int) -> None:
        """Forget a question. If it is still open, answer that there is no document."""
        search = self._searches.pop(number)
        if search.awaited:
            self._answer(search.asker, number, b"")

    def _answer(self, asker: NodeId | int, number: int, document: bytes) -> None:
        if isinstance(asker, int):
            self.shared.emit(DocumentFound(asker, document))
        elif asker in self.shared.peers:
            self.shared.send(asker, MemberAnswer(number, document))

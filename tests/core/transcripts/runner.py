"""Runs transcripts: text files with commands, each followed by what the real machines then do.

`README.md` describes the format. As a program, this module rewrites the output in all transcripts.
"""

from pathlib import Path

from tests.core.transcripts.edge_commands import EdgeCommands
from tests.core.transcripts.raft_commands import RaftCommands

TRANSCRIPTS = sorted(Path(__file__).parent.glob("*/*.txt"))
_INDENT = "    "


def replay(path: Path) -> str:
    """Run the commands of a transcript. Return its text with the output that they give now."""
    output: list[str] = []
    commands = {"raft": RaftCommands, "edges": EdgeCommands}[path.parent.name](output)
    lines = []
    for line in path.read_text().splitlines():
        if line.startswith(_INDENT):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            name, *arguments = line.removeprefix("quietly ").split()
            output.clear()
            getattr(commands, name)(*arguments)
            if not line.startswith("quietly "):
                lines += [_INDENT + printed for printed in output]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    for transcript in TRANSCRIPTS:
        transcript.write_text(replay(transcript))

"""The public interface of kvp2p as facts, so that a test can compare it with the release before.

`scripts/save_interface` saves them in `tests/releases/RELEASE/interface/`, one file for each part.

    facts.py           what a fact is, and which changes break users
    declared.py        the parts that the code declares: commands, HTTP, settings, metrics
    formats.py         the shapes of messages and stored records
    json_schemas.py    the facts of a JSON Schema
    python_names.py    the Python clients and `Replica`
    typescript.py      the JavaScript client, from kvp2p.d.ts
    real_output.py     what only a running cluster shows: JSON of commands, labels, the audit log
"""

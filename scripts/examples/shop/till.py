"""A till that sells also without a network. Its only journal is the outbox of its edge.

    till.py NAMESPACE TILL sell RECEIPT CENTS
    till.py NAMESPACE TILL refund RECEIPT
    till.py NAMESPACE TILL total

RECEIPT is a UUID, such as the id of the payment. If a command has failed or was killed, run it
again: it counts once. With two edges in KVP2P_URL, each sale is on two disks.
"""

import sys
from datetime import datetime, time

import kvp2p
from kvp2p.client import KeyIncrement, KeyPut


class Till:
    def __init__(self, kv: kvp2p.Client, namespace: str, name: str) -> None:
        self.kv = kv
        self.namespace = namespace
        self.prefix = f"receipt/{name}/"

    def sell(self, receipt: str, cents: int) -> None:
        """Queue the receipt for the books, and add it to the takings of the shop."""
        write = (KeyPut(self.prefix + receipt, str(cents)), KeyIncrement("cents", cents))
        self.kv.queue(self.namespace, write, idempotency_key=receipt, copies=2)

    def refund(self, receipt: str) -> None:
        """Pay back a sale of the last days. The refund has a receipt too, so it counts once."""
        cents = self.receipts(receipt).get(receipt)
        if cents is None:
            sys.exit(f"this till has no receipt {receipt}")
        self.sell(f"refund-{receipt}", -cents)

    def receipts(self, prefix: str = "", since_s: float = 0) -> dict[str, int]:
        """Return the cents of each receipt, whether the office has it yet or not."""
        writes = self.kv.queued_writes(self.namespace, self.prefix + prefix, on_failure=warn)
        return {
            write.idempotency_key: int(write.operations[0]["value"])
            for write in writes
            if write.queued_at_ms >= 1000 * since_s
        }


def warn(error: Exception) -> None:
    print(f"Sales that only one edge has may be missing: {error}", file=sys.stderr)


def main(till: Till, command: list[str]) -> None:
    match command:
        case ["sell", receipt, cents]:
            till.sell(receipt, int(cents))
        case ["refund", receipt]:
            till.refund(receipt)
        case ["total"]:
            midnight = datetime.combine(datetime.now().astimezone(), time.min)
            today = till.receipts(since_s=midnight.timestamp())
            print(f"{sum(today.values())} cents, receipts: {len(today)}")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    with kvp2p.Client() as kv:  # uses KVP2P_URL and KVP2P_TOKEN
        main(Till(kv, sys.argv[1], sys.argv[2]), sys.argv[3:])

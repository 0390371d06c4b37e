"""The bank, with a mock Kafka broker.

``python -m examples.orders.bank`` writes kafka.toml, then produces a payment for each order number that you type.
"""

from __future__ import annotations

import sys
from pathlib import Path

from confluent_kafka import Producer

CENTS = 500
CONFIG = """\
[clusters.bank]
"bootstrap.servers" = "{servers}"

[[subscriptions]]
source = "kafka://bank/payments"
sink = "service://order/paid"
options = {{ "group.id" = "orders", "auto.offset.reset" = "earliest" }}
"""


def main() -> None:
    kafka = Producer({"test.mock.num.brokers": 1, "log_level": 2})  # an in-process broker that stores nothing on disk
    brokers = kafka.list_topics("payments", timeout=10).brokers.values()
    Path("kafka.toml").write_text(CONFIG.format(servers=",".join(f"{each.host}:{each.port}" for each in brokers)))
    print("kafka.toml is written; type the number of an order that is paid", flush=True)
    for line in sys.stdin:
        kafka.produce("payments", key=line.strip(), value=str(CENTS))
        kafka.flush()


if __name__ == "__main__":
    main()

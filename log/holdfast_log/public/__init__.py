"""Public logs: durable, replicated sequences of records for users, each stored in a log group of its own.

::

    append ─▶ admission ─▶ batched ─▶ one entry ─▶ propose ─▶ committed ─▶ state ─▶ the client receives its offset
              (is it new?)                                        └──────▶ recent entries ─▶ readers at the tail
                                                                           WAL ────────────▶ readers further back

Guarantees
----------
* An acknowledged record is on the disks of a quorum, at the reported offset, until it is trimmed. Offsets count from 0
  without gaps.
* The records of one request are appended contiguously and atomically.
* A record that a producer sends again is stored only once, as long as the log remembers the producer
  (see `producers`).
* Readers see only committed records, in the same order on every replica.

Storage
-------
An entry of the group holds the records of many requests and the offset of the first (`entry_format`). Only the leader
assigns offsets and detects duplicates, using its view of the whole log including its own proposals
(`proposals.Admission`). An entry can therefore be read on its own, and every replica arrives at the same `state`. A
trim is an entry too. It carries the producers' deduplication state, so the earlier entries are not needed to start from
it.

`public_log` batches, proposes and answers requests; `reader` reads; `errors` lists the refusals.
"""

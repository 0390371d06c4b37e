"""The processor of one partition: turns its log into tables, and the tables' changes into work for the outside world.

Theory of operation
===================

::

    commands ──▶ log ──▶ apply(index, batch) ──▶ rows (every replica)
        ▲                        └─────────────▶ actions (carried out by the leader only)
        └── clients, endpoints, timers, other partitions: whatever comes of the actions

`state_machine.StateMachine.apply` is a pure function of the log: it reads no clock (the time stands in the batch), no
randomness, no socket. The same log gives the same rows everywhere, so a follower is a leader that throws its actions
away. What `apply` promises:

1. It is total. No batch that can be decoded makes it raise; what makes no sense is ignored or refused with words.
2. Each accepted message is applied once: by id (calls), by attempt (effects), by row (timers), by sequence (messages
   of other partitions).
3. Everything that must happen later stands in a row: RUNNING, TIMERS, OUTBOX. An action that is lost costs time only.
4. At most one exclusive handler holds a key of a virtual object, from its first attempt to its result.

What the caller must do, in this order:

1. Hand over each committed entry once, in order, and remember the index with the rows (`store`).
2. Carry out the actions of an entry only while leading, after the entry was applied, in their order.
3. On becoming leader, when the first entry of the own term is applied: derive from RUNNING, TIMERS and OUTBOX what
   earlier leaders owe the world (`leadership`).
4. Check what endpoints send (`invoker.attempt`) and look up whom they call (`catalog`) before proposing it.

The folders, lowest first; each imports only those before it, and the first four do no IO:

==============  =============================================================================================
model           commands (all that may stand in the log), actions (all that comes out), rows, the life of one
                invocation as a picture
catalog         what is deployed, and who is meant by a call
legacy          commands of earlier formats
machine         `apply`
tables          the rows on disk: LMDB, written behind
endpoints       sessions with the processes that run handlers
invoker         attempts to run an invocation
leader          the processor itself: proposals, timers, outbox
simulation      all of it on virtual time
==============  =============================================================================================
"""

"""Decides whether a step is the same as one that was issued before, by its arguments.

Replay finds a step's result by the step's place and name. That is not enough when the code or what it reads has
changed: ``pay(5)`` must not get the result of ``pay(500)``. The question comes up in four situations::

    module    asks                           compares with       reads                    if they differ
    --------  -----------------------------  ------------------  -----------------------  ----------------------------
    marks     Has a replayed step changed    a checksum in       up to 2 KiB of data,     a mismatch, if the step has
              places with a namesake?        its command         or else a sample         provably moved
    texts     Would an undo name something   checksums in        strings and UUIDs,       a mismatch or a warning, if
              else than its step did?        its command         one level deep           an undo has the new text
    digest    Is this row the record of      a digest in the     all data                 the step stops with an error
              this transaction step?         user's database
    detached  Is this the step that an       the running step's  all that the call holds  the running step is not
              earlier attempt left running?  objects                                      adopted

There are four answers because the errors cost differently. A mark is computed for every step, and a false alarm would
stop a correct program, so it reads little and proves much before it objects. A digest that missed a difference would
skip a write, so it reads everything. A detached step is in this process, so its objects need no checksum.

`mutable_data`, `fingerprint`, `contents`, `opaque`, `streams`, `snapshot`, `reach` and `lasting` answer a related
question: does a failed step still hold what the handler passed? `retry_arguments` combines them.

`walk` takes calls and values apart for all of these. The other modules say how far to go and what a part counts as.

**The three checksums are stored formats.** Running invocations and rows hold them, and no version of the rules selects
among them. So an argument must keep its checksums in every process and every later release, even where they ignore
something by accident. ``tests/sdk/handler/test_stored_checksums.py`` has their values.
"""

"""Short calls that come together go through all stages together.

An ordinary call is some forty objects on its way, its rows among them. Here a hundred calls are one command in the log,
one message to the app, and rows that are made only when a checkpoint or somebody who asks needs them. It must be
impossible to tell, but by speed.

::

    on every replica                                       on the leader
    holding     applies the commands that stand for many   leading             from the clients to their answers
    held_call   what is remembered of each call            lane_call           what the leader knows of one
    event       what happens to it, and to others by it    unsaid              what waits for the log's next batch
    together    the usual events, column by column         blocks_at_endpoint  how apps hear of them
    recipe      which rows it has, when somebody asks      lines               who waits for the same object
    recorder    how the ordinary functions show that    state_reads         how much state is read in one turn

To get to know it: `leading` first, which is the way of a call; then `holding`. The app's side is
`holdfast._handler.lane`, what both say to each other `holdfast_proto.blocks`.

What must stay true:

* **Replicas hold different calls, and have the same tables.** So `apply` decides nothing by whether a call is held. To
  look at a row of a held call makes all its rows: look before you delete one of them.
* **There is one door out**: somebody asks for a row of the call. Whatever is special happens outside.
* **Nothing is said twice of what a row is.** `recipe` records it from the ordinary functions; what it can't record goes
  their way.
* **What a call did here stands in the log before what it does when it has left**, and none of it is done again.
* **Each client has one place where it waits**: the lane until its call ends or leaves, then the processor. Who only
  attaches to a call, or has begun it by a command of its own, waits at the processor from the start.
"""

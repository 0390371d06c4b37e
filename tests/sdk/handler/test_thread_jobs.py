from holdfast._handler.capacity.threads import Job, when_all_ended


def test_the_callback_runs_once_if_one_job_ends_the_other():
    thread, stand_in, calls = Job("thread"), Job("stand-in"), []
    thread.on_end.append(stand_in.end)
    when_all_ended([thread, stand_in], lambda: calls.append(None))
    thread.end()
    assert len(calls) == 1

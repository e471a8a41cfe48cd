"""Workers must have read the same contents from a settings file."""


def test_machines_with_different_files_fail_the_job(bottle):
    job = bottle(3)
    job.register(0, settings={"settings.json": "1", "north.yaml": "2"})
    job.register(1, settings={"settings.json": "1", "south.yaml": "3"})
    assert job.engine.end is None
    job.register(2, settings={"settings.json": "4"})
    assert job.engine.end.message.startswith("worker-0 and worker-2 differ in settings.json")


def test_an_edit_fails_a_restarted_worker_but_not_a_resumed_run(bottle):
    job = bottle(1)
    job.register(0, settings={"config.json": "1"})
    job.begin()
    job.register(0, attempt=2, settings={"config.json": "2"})
    assert "config.json was edited during the run" in job.engine.end.message

    job = job.restarted()
    job.register(0, attempt=3, settings={"config.json": "2"})
    assert job.engine.end is None

"""The folder of a queue: whoever adds a recipe adds a training."""

from __future__ import annotations

import pytest

from quorate.core.errors import QuorateError, QuorateWarning
from quorate.sites.queue.entries import Queue


@pytest.fixture
def queue(tmp_path):
    held = Queue(tmp_path / "queue")
    with held.serving():
        held.refresh()
    return held


def recipe(folder, name="first", text="seed = 1\n"):
    path = folder / f"{name}.toml"
    path.write_text(text)
    return path


def test_recipes_in_the_folder_are_trainings(queue):
    recipe(queue.folder)
    recipe(queue.folder, "second")
    assert [(each.name, each.state) for each in queue.refresh()] == [("first", "waiting"), ("second", "waiting")]


def test_running_entry_comes_first_then_higher_priorities(queue, tmp_path):
    for name, priority in (("a", 0), ("b", 2), ("c", 1)):
        queue.submit(recipe(tmp_path, name), priority=priority)
    assert [each.name for each in queue.entries()] == ["b", "c", "a"]
    queue.update("a", state="running")
    assert [each.name for each in queue.entries()] == ["a", "b", "c"]
    queue.submit(tmp_path / "c.toml", priority=3)
    assert [each.name for each in queue.entries()] == ["a", "c", "b"]


def test_edited_recipe_gets_a_new_digest_and_a_deleted_one_is_cancelled(queue):
    path = recipe(queue.folder)
    before = queue.refresh()[0].digest
    path.write_text("seed = 2\n")
    assert queue.refresh()[0].digest != before
    path.unlink()
    assert [(each.state, each.why) for each in queue.refresh()] == [("cancelled", "`first.toml` has been deleted")]


def test_ended_training_can_be_repeated_but_not_cancelled(queue, tmp_path):
    queue.submit(recipe(tmp_path))
    assert queue.cancel("first").state == "cancelled"
    with pytest.raises(QuorateError, match="is over"):
        queue.cancel("first")
    with pytest.raises(QuorateError, match="a training `first` already"):
        queue.submit(tmp_path / "first.toml")
    assert [queue.repeat("first").name for _ in range(2)] == ["first-2", "first-3"]
    with pytest.raises(QuorateError, match="did you mean `first-2`"):
        queue.find("frist-2")
    (queue.folder / "first.toml").unlink()
    with pytest.raises(QuorateError, match="the recipe of `first` has been deleted"):
        queue.repeat("first")


def test_two_servers_do_not_share_a_queue(queue):
    with queue.serving(), pytest.raises(QuorateError, match="another process serves"), queue.serving():
        pass


def test_a_folder_without_a_queue_is_named(tmp_path):
    with pytest.raises(QuorateError, match="holds no queue"):
        Queue.open(tmp_path)


def test_damage_is_named(queue):
    (queue.folder / "queue.json").write_text("{")
    with pytest.raises(QuorateError, match=r"queue\.json` is damaged"):
        queue.entries()


def test_a_torn_line_hides_no_later_event(queue):
    queue.note("before")
    with (queue.folder / "events.jsonl").open("a") as file:
        file.write('{"time": "20')
    for text in ("one", "two", "three"):
        queue.note(text)
    with pytest.warns(QuorateWarning, match="events.jsonl"):
        assert [each["text"] for each in queue.events()][-4:] == ["before", "one", "two", "three"]


@pytest.mark.parametrize("damage", [b"", b'{"sites": [{"na', bytes(8), b"\xff", b"[]", b'{"sites": [1]}'])
def test_a_damaged_file_is_named_and_only_that_of_the_trainings_is_needed(queue, damage):
    for name in ("sites.json", "queue.json"):
        (queue.folder / name).write_bytes(damage)
    with pytest.warns(QuorateWarning, match=r"sites\.json` is damaged"):
        assert queue.sites() == []
    with pytest.raises(QuorateError, match=r"queue\.json` is damaged.*\nhint: restore it"):
        queue.refresh()


def test_a_recipe_that_comes_back_waits_again_unless_an_operator_has_cancelled_it(queue):
    first, _ = recipe(queue.folder), recipe(queue.folder, "second")
    queue.refresh()
    queue.cancel("second")
    first.unlink()
    queue.refresh()
    for name in ("first", "second"):
        recipe(queue.folder, name, "seed = 2\n")
    assert [(each.name, each.state) for each in queue.refresh()] == [("first", "waiting"), ("second", "cancelled")]


def test_a_wrong_recipe_can_be_submitted_again_and_one_that_has_begun_is_kept(queue, tmp_path):
    with pytest.raises(QuorateError, match="is not valid TOML"):
        queue.submit(recipe(tmp_path, text="[task\n"))
    queue.advance(queue.submit(recipe(tmp_path)), state="failed", why="a file with code is missing")
    assert queue.submit(recipe(tmp_path)).state == "waiting"
    queue.run("first").mkdir(parents=True)
    (queue.run("first") / "run.json").touch()
    with pytest.raises(QuorateError, match="has begun with another recipe"):
        queue.submit(recipe(tmp_path, text="seed = 2\n"))


def test_no_two_trainings_share_a_name_or_a_run(queue):
    recipe(queue.folder)
    queue.refresh()
    queue.run("first-2").mkdir(parents=True)
    assert queue.repeat("first").name == "first-3"
    recipe(queue.folder, "first-3")
    assert sorted(each.name for each in queue.refresh()) == ["first", "first-3", "first-3-2"]


def test_the_server_does_not_undo_a_cancellation(queue, tmp_path):
    entry = queue.submit(recipe(tmp_path))
    queue.cancel("first")
    assert not queue.advance(entry, state="running")
    assert queue.find("first").state == "cancelled"

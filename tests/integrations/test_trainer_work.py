"""What `split_work` must not skip in a `Trainer`."""

from types import SimpleNamespace

from quorate.integrations._trainer_work import TrainerWork


def test_each_interval_has_the_period_of_its_own_setting():
    periods = {"max_steps": 100, "logging_steps": 3, "eval_steps": 5, "save_steps": 7}
    arguments = SimpleNamespace(logging_strategy="steps", eval_strategy="steps", save_strategy="steps")
    trainer = SimpleNamespace(args=arguments, state=SimpleNamespace(global_step=2, **periods))
    intervals = TrainerWork.list_intervals(SimpleNamespace(_trainer=trainer))
    assert {each.name: each.period for each in intervals} == periods

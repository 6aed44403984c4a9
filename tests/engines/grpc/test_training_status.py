"""The logged values in the status of own loops."""

from quorate.engines.grpc.training_status import TrainingStatus


def test_the_loss_is_the_value_of_that_name_or_else_the_first_with_that_word():
    others = {"accuracy": 0.5, "Train/Loss": 2.0, "test_loss": 3.0}
    assert TrainingStatus(9, values=others | {"loss": 4.0}).loss == 4
    assert TrainingStatus(9, values=others).loss == 2
    assert TrainingStatus(9, values={"accuracy": 0.5}).loss is None


def test_a_value_is_shown_with_its_own_step():
    status = TrainingStatus(9, values={"a": 1.23456, "b": 2.0}, value_steps={"a": 7})
    assert [status.format_value(name) for name in "abc"] == ["1.235 (step 7)", "2", "-"]

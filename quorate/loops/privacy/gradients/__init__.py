"""The sum of the people's clipped gradients, for a script that computes the loss of a whole batch.

The script's own backward pass never runs. `recording` notes the calls that lead from a batch to its loss, as a
`trace`. `clipping` runs that trace again on each person's rows alone. So no call ever gets the rows of two people,
whatever the collate function, the model and the loss are.

That leaves two ways in which one person could reach another one's gradient, and `clipped_sum` closes both:

- Python values. A value that the script reads from the batch must be the same for each person alone. The sizes of the
  batch are followed as `numbers`. The trace of the first batch serves for all steps. If the script may have taken
  values unseen, as from a list, that trace counts only after a batch of other people has given the same one.
- State. Each run of a module or of the collate function begins with the attributes and the variables that it could
  reach before the first batch (`attributes`).

`checks` compares values to refuse a loss that these rules would change, since it needs several people or a state.
"""

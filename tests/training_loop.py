"""The plain training loop, for tests that bring their own model, data and loss."""


def take_steps(optimizer, loss_at, steps, *, zero_after_forward=False):
    """Take one optimizer step on ``loss_at(step)`` for each of ``steps``, and return the losses.

    Scripts clear the gradients before the forward pass or after it, and hooks must cope with both.
    """
    losses = []
    for step in steps:
        if not zero_after_forward:
            optimizer.zero_grad()
        loss = loss_at(step)
        if zero_after_forward:
            optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    return [loss.item() for loss in losses]  # Reading a loss earlier would wait for its device.

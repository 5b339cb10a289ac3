"""Averages made-up gradients by a method of the accuracy study."""

import torch
from gradwire.torch._compare.gradients import Gradients
from gradwire.torch._compare.replica import Replica


def averager(make_method, spec, shapes, ranks, momentum=0.0):
    """Return a function that leaves the mean of its rows in the first, and returns the bytes.

    The optimizer never steps, so only the paper's methods take its momentum.
    """
    model = torch.nn.ParameterDict({name: torch.zeros(shape) for name, shape in shapes.items()})
    replica = Replica(model, torch.optim.SGD(model.parameters(), momentum=momentum))
    method, gradients = make_method(spec, [replica], ranks), Gradients(replica.parameters, ranks)
    ((_, own),) = gradients.buckets

    def reduce(rows):
        own.copy_(rows)
        sent, _ = method.average(gradients)
        rows.copy_(own)
        return sent

    return reduce

"""``torchrun ... -m gradwire.doctor`` predicts what gradwire does to a job's step time.

It is a command; the modules of this package are not a public interface.
"""

"""Random programs give the bits of plain PyTorch; ``tests/differential.py`` runs more of them."""

import pytest


@pytest.mark.slow
def test_random_programs_see_the_bits_of_plain_pytorch_and_do_not_wait():
    from differential import faults_of

    assert faults_of(range(12)) == []

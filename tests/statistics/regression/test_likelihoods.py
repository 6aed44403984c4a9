"""The partial likelihood against a plain loop and automatic differentiation."""

import numpy as np
import pytest
import torch

from quorate.statistics.regression.likelihoods import differentiate_cox


@pytest.mark.integration
@pytest.mark.parametrize("ties", ["efron", "breslow"])
def test_cox_scores_are_the_derivatives_of_the_gradient_by_case_weights(ties):
    random = np.random.default_rng(0)
    x, time, event = random.normal(size=(20, 2)), random.integers(0, 4, 20), random.random(20) < 0.7
    beta = np.array([0.3, -0.8])

    def partial_likelihood(coefficients, weights):
        eta, total = torch.tensor(x) @ coefficients, 0.0
        risk = weights * eta.exp()
        for each in np.unique(time[event]):
            tied = event & (time == each)
            total += (weights * eta)[tied].sum()
            for share in np.arange(tied.sum()) / tied.sum() * (ties == "efron"):
                total -= weights[tied].mean() * (risk[time >= each].sum() - share * risk[tied].sum()).log()
        return total

    at = (torch.tensor(beta), torch.ones(20, dtype=torch.float64))
    hessian, by_weights = torch.autograd.functional.hessian(partial_likelihood, at)[0]
    found = differentiate_cox(x, event.astype(float), time.astype(float), x @ beta, ties, with_scores=True)
    assert found.objective == pytest.approx(float(partial_likelihood(*at)))
    np.testing.assert_allclose(found.information, -hessian)
    np.testing.assert_allclose(found.scores, by_weights.T, atol=1e-12)
    np.testing.assert_allclose(found.gradient, found.scores.sum(axis=0))

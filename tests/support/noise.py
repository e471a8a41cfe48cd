"""Watch the noise of a private step."""

import numpy as np
from scipy import stats

from fedcore.privacy.noise import add_noise, lattice_spacing, sensitivity


class RecordedNoise:
    """The real mechanism with a seeded source. It keeps its latest sum and result."""

    def __init__(self):
        self._source = np.random.default_rng(0).bytes

    def __call__(self, total, clip, noise_multiplier):
        self.total, self.clip = total, clip
        self.result = add_noise(total, clip, noise_multiplier, source=self._source)
        return self.result

    def p_value(self, charged):
        """Test the noise against the normal distribution of the noise multiplier that
        was charged.
        """
        return stats.kstest(
            self.result - self.total,
            stats.norm(0, charged * sensitivity(self.clip, self.total.size)).cdf,
        ).pvalue

    def check(self, charged):
        """Assert that the result is on the lattice, uses all of it, and has the
        right distribution.
        """
        assert set(self.result / lattice_spacing(self.clip, self.total.size) % 2) == {0, 1}
        assert self.p_value(charged) > 0.01

"""Tests Fairlead on host profiles in every data plane, with real packets and the real programs. Needs root.

Every case runs in namespaces of its own. Mode ipvs, VLANs and WireGuard run in other kernels (deploy/vm).
"""

import sys

from deploy.harness.runner import Runner
from deploy.test.hosts import profiles  # noqa: F401 - registers the profiles
from deploy.test.hosts.catalog import SUITE

if __name__ == "__main__":
    runner = Runner(SUITE, __doc__)
    runner.parse_arguments()
    sys.exit(runner.run())

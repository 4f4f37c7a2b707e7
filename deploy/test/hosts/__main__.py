"""Tests Fairlead on host profiles in every data plane, with real packets and the real programs. Needs root.

Every case runs in namespaces of its own. Mode ipvs, VLANs and WireGuard run in other kernels (deploy/vm).

`--seeds 1-100` runs only the profile pods-lifecycle, with these seeds. Each ten of them share their hosts.
"""

import sys

from deploy.harness.arguments import seed_list
from deploy.harness.runner import Runner
from deploy.test.hosts.catalog import SUITE
from deploy.test.hosts.profiles import pod_lifecycle  # the package registers the profiles

if __name__ == "__main__":
    runner = Runner([SUITE], __doc__)
    runner.parser.add_argument("--seeds", type=seed_list, metavar="FIRST-LAST,...")
    if seeds := runner.parse_arguments().seeds:
        pod_lifecycle.register_only(seeds)
        runner.arguments.only = runner.arguments.only or "*"
    sys.exit(runner.run())

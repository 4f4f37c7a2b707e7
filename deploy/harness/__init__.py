"""Hosts, processes, clusters, load and the scenario runner that all Python suites and benchmarks share.

Programs run as modules from the repository's root, such as `python3 -B -m deploy.test.dns`. Hosts and processes exist
only inside a sandbox (tests) or a launcher (benchmarks), which removes all of them when it ends.
"""

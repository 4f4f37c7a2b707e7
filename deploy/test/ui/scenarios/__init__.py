"""Importing this package registers the scenarios, the longest first."""

from deploy.test.ui.scenarios import lists, access, failures, pages, outages, traffic  # noqa: F401, I001

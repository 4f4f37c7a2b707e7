"""Importing this package registers the scenarios, the longest first."""

from deploy.test.ui.scenarios import outages, failures, pages, traffic, access, lists  # noqa: F401, I001

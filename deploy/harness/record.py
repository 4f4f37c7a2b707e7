"""The results of a run, one JSON object per line, from which an interrupted run continues."""

import contextlib
import json
from pathlib import Path

from deploy.harness.case import CaseResult
from deploy.harness.jobs import Job


class Record:
    """Without a path, the results are only kept in memory."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._results: list[CaseResult] = []
        if not path:
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        for line in path.read_text(encoding="utf-8-sig", errors="replace").splitlines():
            # An interruption can cut a line short. Its case then runs again.
            with contextlib.suppress(json.JSONDecodeError):
                self._results.append(json.loads(line))

    def add(self, result: CaseResult) -> None:
        self._results.append(result)
        if self._path:
            with self._path.open("a") as file:
                # The line break comes first, because the last line may be incomplete.
                file.write(f"\n{json.dumps(result)}")

    def results_of(self, job: Job) -> list[CaseResult]:
        """Returns every result of the job, oldest first."""
        return [result for result in self._results if (result["scenario"], result["mode"]) == (job.scenario, job.mode)]

    def has_passed(self, job: Job) -> bool:
        results = self.results_of(job)
        return bool(results) and not results[-1]["failures"]

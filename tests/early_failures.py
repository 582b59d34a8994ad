"""A plugin that names a failed test at once. So a run that is cut off still tells its name."""

import pytest


class EarlyFailures:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal is not None:
            terminal.write(f"\nfailed in its {report.when}: {report.nodeid}\n", flush=True)

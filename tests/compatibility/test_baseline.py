"""`kessai bench --baseline` runs a script of this checkout on an earlier release's modules."""

import subprocess
import sys

from deploy.state import PROJECT


def test_baseline_benchmark_script_loads_against_an_old_releases_modules(tmp_path):
    (tmp_path / "deploy/clusters").mkdir(parents=True)
    (tmp_path / "deploy/__init__.py").touch()
    (tmp_path / "deploy/topology.py").write_text("find = None")
    (tmp_path / "deploy/clusters/open.py").write_text("Kind = opened = 'released'")
    (tmp_path / "deploy/clusters/interface.py").write_text("Ability = None")
    (tmp_path / "node/storage").mkdir(parents=True)
    (tmp_path / "node/__init__.py").touch()
    (tmp_path / "node/storage/faults.py").write_text("DiskFault = None")
    code = "import runpy, sys; print(runpy.run_path(sys.argv[1])['opened'])"
    command = [sys.executable, "-c", code, PROJECT / "loadtest/bench/baseline.py"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == "released\n"

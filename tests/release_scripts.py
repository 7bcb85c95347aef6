"""Tests of the scripts that prepare a release. `.ci/run deploy` runs them."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


class Dependencies(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        command = [ROOT / "deploy/dependencies", "edge-node"]
        cls.notices = subprocess.check_output(command).decode()
        cls.bill = json.loads(subprocess.check_output([*command, "--bill", "skerry-edge", "1.0.0"]))
        cls.components = {component["name"]: component for component in cls.bill["components"]}

    def test_every_linked_crate_has_a_notice(self):
        self.assertIn("purl", self.components["tokio"])
        self.assertNotIn("proptest", self.components)
        for name, component in self.components.items():
            if "purl" in component:
                self.assertIn(f"==> {name} {component['version']} ", self.notices)

    def test_c_libraries_and_data_have_notices(self):
        for owner in ("Jason Evans", "For Zstandard software", "DB-IP"):
            self.assertIn(owner, self.notices)

    def test_the_bill_marks_the_patched_crates(self):
        self.assertEqual([name for name, component in self.components.items() if "pedigree" in component], ["h2", "http", "hyper"])

    def test_the_graph_reaches_every_component(self):
        graph = {node["ref"]: node["dependsOn"] for node in self.bill["dependencies"]}
        self.assertEqual(set().union(*graph.values()), {component["bom-ref"] for component in self.bill["components"]})
        self.assertIn(self.components["h2"]["bom-ref"], graph[self.components["hyper"]["bom-ref"]])


class SearchEngines(unittest.TestCase):
    def setUp(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.published = directory / "bot.json"
        self.file = directory / "networks.txt"
        self.heading = f"# A comment.\n# Bot: {self.published.as_uri()}\n"
        self.file.write_text(self.heading + "17.0.9.0/24\n")

    def refresh(self, published, *options):
        self.published.write_text(published)
        return subprocess.run([ROOT / "common/site/data/refresh-search-engines.py", self.file, *options], capture_output=True, text=True)

    def test_published_networks_are_merged_and_replace_the_old_ones(self):
        published = '{"prefixes": [{"ipv6Prefix": "2001:4860::/64"}, {"ipv4Prefix": "17.0.1.0/24"}, {"ipv4Prefix": "17.0.0.0/24"}]}'
        self.assertIn("is outdated", self.refresh(published, "--check").stderr)
        self.refresh(published)
        self.assertEqual(self.file.read_text(), self.heading + "17.0.0.0/23\n2001:4860::/64\n")
        self.assertEqual(self.refresh(published, "--check").returncode, 0)

    def test_a_bad_list_changes_nothing(self):
        networks = [json.dumps({"prefixes": [{"ipv4Prefix": network}]}) for network in ("0.0.0.0/0", "10.0.0.0/24", "none")]
        for published in ("<html>", "[]", '{"prefixes": []}', *networks):
            self.assertIn("cannot use", self.refresh(published).stderr)
            self.assertEqual(self.file.read_text(), self.heading + "17.0.9.0/24\n")


unittest.main()

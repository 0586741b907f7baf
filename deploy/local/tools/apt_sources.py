"""Rewrites an entry of the machine's apt sources for another suite, and keeps its options.

The options say whose signature apt accepts, and `apt-get indextargets` does not print them.
"""

import re
from pathlib import Path
from typing import Final, NamedTuple

_REPLACED_FIELDS: Final = re.compile(
    r"^(types|uris|suites|components)\s*:.*\n([ \t].*\n)*", re.IGNORECASE | re.MULTILINE
)


class Source(NamedTuple):
    """An apt mirror, with options in the syntax of a `.list` file or a `.sources` (deb822) one."""

    uri: str
    options: str = ""
    is_deb822: bool = False

    @classmethod
    def read(cls, uri: str, place: str) -> Source:
        """Read the options of the entry at `place`, which apt gives as FILE:NUMBER.

        The number counts lines in a `.list` file, and stanzas in a `.sources` file.
        """
        file, _, number = place.rpartition(":")
        text = Path(file).read_text(encoding="utf-8", errors="replace")
        if not file.endswith(".sources"):
            line = text.split("\n")[int(number) - 1]
            options = re.match(r"\s*deb\s+(\[[^\]]*\])", line)
            return cls(uri, options[1] if options else "")
        text = re.sub(r"^#.*\n?", "", text, flags=re.MULTILINE)
        stanza = re.split(r"\n{2,}", text.strip("\n"))[int(number) - 1]
        return cls(uri, _REPLACED_FIELDS.sub("", stanza + "\n"), is_deb822=True)

    def write(self, folder: Path, suite: str, components: str) -> None:
        """Write this source for `suite` into `folder`, which stands in for `sources.list.d`."""
        if self.is_deb822:
            fields = f"Types: deb\nURIs: {self.uri}\nSuites: {suite}\nComponents: {components}\n"
            (folder / "mirror.sources").write_text(fields + self.options, encoding="utf-8")
        else:
            line = f"deb {self.options} {self.uri} {suite} {components}\n"
            (folder / "mirror.list").write_text(line, encoding="utf-8")

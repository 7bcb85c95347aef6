"""Solves an edge's browser challenge."""
import asyncio
import ctypes
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from client import Response

COOKIE = "cdn_challenge"


class Challenge(NamedTuple):
    ticket: str
    bits: int


def challenge_in(response: Response) -> Challenge | None:
    if response.status != 403:
        return None
    page = response.text()
    ticket = re.search(r'data-ticket="([^"]+)"', page)
    bits = re.search(r'data-bits="(\d+)"', page)
    if not ticket or not bits:
        return None
    return Challenge(ticket[1], int(bits[1]))


class Solver:
    """Runs solve.c in threads, so that the event loop keeps its schedule."""

    def __init__(self, work: Path) -> None:
        library = work / "solve.so"
        source = Path(__file__).with_name("solve.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-lcrypto"], check=True)
        self.solve = ctypes.CDLL(str(library)).solve
        self.solve.argtypes = [ctypes.c_char_p, ctypes.c_int]
        self.solve.restype = ctypes.c_uint64

    async def cookie(self, challenge: Challenge) -> str:
        """Returns the cookie value that passes the challenge."""
        prefix = f"{challenge.ticket}."
        number = await asyncio.to_thread(self.solve, prefix.encode(), challenge.bits)
        return f"{prefix}{number}"

"""`python -m oncewire` is the same as the `oncewire` command."""

import os
import sys

from ._binary import binary_path

if __name__ == "__main__":
    os.execv(binary_path(), ["oncewire", *sys.argv[1:]])

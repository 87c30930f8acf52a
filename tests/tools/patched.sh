# Functions for scripts that build a patched gateway without touching the checkout. They need `root` and `target`.

# Cargo decides what to build again by the files that the previous build has read. So all patches must use one place.
readonly copy="$target/tmp/patched"

# Applies a patch in the current directory, also where that lies inside a repository.
apply() {
  if command -v git >/dev/null; then
    GIT_DIR=/dev/null git apply --whitespace=nowarn "$1"
  else
    patch -p1 --batch --forward --silent -i "$1"
  fi
}

# Makes a patched copy of the sources and goes there.
enter_copy() {
  cd "$root"
  rm -rf "$copy"
  mkdir -p "$copy"
  tar -c --exclude node_modules --exclude target --exclude '.[a-z]*' -f - -- * | tar -x -m -C "$copy" -f -
  cd "$copy"
  apply "$1"
  # The copy shares the target directory, so that no dependency is built again. It gets another version number, so that its
  # crates do not replace the real ones there. Its program is built as a Cargo example, for the same reason.
  sed 's/^version = "\(.*\)"$/version = "\1+patched"/' "$root/Cargo.toml" >Cargo.toml
  printf '\n[[example]]\nname = "oncewire"\npath = "src/bin/oncewire/main.rs"\n' >>Cargo.toml
  # The library is an example too, because selecting it by `--lib` would build the unit tests of every package.
  printf '\n[[example]]\nname = "library"\npath = "src/lib.rs"\ncrate-type = ["lib"]\n' >>Cargo.toml
}

cargo_in_copy() {
  CARGO_INCREMENTAL=1 cargo "$1" --quiet --offline --target-dir "$target" --workspace "${@:2}"
}

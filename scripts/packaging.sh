# What scripts/package and scripts/release share. It must work with bash 3.2, which macOS has.

absolute() {
  if [[ $1 == /* ]]; then echo "$1"; else echo "$PWD/$1"; fi
}

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
target="$(absolute "${CARGO_TARGET_DIR:-$root/target}")"
# GitHub's workflows set these. Without them, the packages name no repository.
repository_url="${GITHUB_REPOSITORY:+${GITHUB_SERVER_URL:-https://github.com}/$GITHUB_REPOSITORY}"
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}"

fail() {
  printf 'scripts/%s: %s\n' "${0##*/}" "$*" >&2
  exit 1
}

# Changes to a new folder, $work, which is removed at the end.
enter_work_folder() {
  work="$(mktemp -d)"
  trap 'rm -rf "$work"' EXIT
  cd "$work"
}

# With GNU tar, the order and the times are fixed too, so that the same files give the same archive.
archive() {
  if [[ $(tar --version) == *'GNU tar'* ]]; then
    tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"
  else
    COPYFILE_DISABLE=1 tar --no-xattrs --numeric-owner --uid 0 --gid 0 "$@"
  fi
}

checksum() {
  if command -v sha256sum >/dev/null; then sha256sum "$@"; else shasum -a 256 "$@"; fi
}

digest() {
  checksum "$1" | cut -d' ' -f1
}

# Puts file $1 of type $2 into the OCI layout in ./image, and prints the fields of its descriptor.
blob() {
  install -Dm644 "$1" "image/blobs/sha256/$(digest "$1")"
  printf '"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %d' "$2" "$(digest "$1")" "$(wc -c <"$1")"
}

# Prints the path of a program from PyPI, given as NAME==VERSION. Installs it into target/ first, if necessary.
python_program() {
  local name="${1%==*}" venv="$target/${1/==/-}"
  if [[ ! -x $venv/bin/$name ]]; then
    { "${PYTHON:-python3}" -m venv "$venv" && "$venv/bin/pip" install --quiet --disable-pip-version-check "$1"; } >&2 ||
      fail "can't install $name: it needs Python with venv (Debian: python3-venv)"
  fi
  echo "$venv/bin/$name"
}

# Prints the README of folder $1 of the repository for a registry's page, where relative links would lead nowhere.
published_readme() {
  local edits=(-e '/^<!-- only in a clone: begin -->$/,/^<!-- only in a clone: end -->$/d')
  local files="$repository_url/blob/v$version"
  if [[ -n $repository_url ]]; then
    edits+=(-e "s#](src/#]($files/$1/src/#g" -e "s#](\.\./\.\./#]($files/#g")
  fi
  sed "${edits[@]}" "$root/$1/README.md"
}

# Completes folder $2, a copy of the Python project in folder $1 of the repository.
complete_python_project() {
  published_readme "$1" >"$2/README.md"
  cp "$root/LICENSE" "$2"
  [[ -n $repository_url ]] || return 0
  cat >>"$2/pyproject.toml" <<TOML

[project.urls]
Source = "$repository_url"
Documentation = "$repository_url/blob/v$version/docs/index.md"
Changelog = "$repository_url/blob/v$version/docs/changelog.md"
TOML
}

# Completes ./package with the README of folder $1 of the repository, and moves it into the npm package $2.
# Further arguments set fields, as in `npm pkg set`.
pack_npm() {
  local folder=$1 file=$2
  shift 2
  published_readme "$folder" >package/README.md
  install -m644 "$root/LICENSE" package
  local fields=("version=$version" publishConfig.access=public "$@")
  # npm accepts a package from a workflow only if it names that workflow's repository.
  if [[ -n $repository_url ]]; then
    fields+=(repository.type=git "repository.url=git+$repository_url.git" "repository.directory=$folder")
  fi
  npm --prefix package pkg set "${fields[@]}"
  # `private` keeps the sources from being published as they are.
  npm --prefix package pkg delete private scripts devDependencies
  archive --create --gzip --file "$file" package
  rm -r package
}

# Prints a field of the package.json in the npm package $1.
npm_field() {
  tar --extract --to-stdout --file "$1" package/package.json | node --print "JSON.parse(fs.readFileSync(0)).$2"
}

# Creates ./package with the JavaScript of the npm package `oncewire`.
copy_npm_sources() {
  mkdir package
  install -m644 "$root"/packages/npm/{package.json,*.js,*.d.ts} package
  chmod 755 package/command.js
}

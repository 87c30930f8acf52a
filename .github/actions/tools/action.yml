name: Install the tools
description: Installs what `tests/run --all` needs and does not install itself, in the container of Rust.

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: actions/setup-go@v6
      with:
        go-version: stable
        cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - shell: bash
      run: |
        # The runner's user owns both. As root, Firefox refuses such a home, and Git such a repository.
        chown root "$HOME" "$GITHUB_WORKSPACE"
        rustup component add rustfmt
        # Debian's versions of these are too old.
        micromamba create --yes --prefix /opt/tools --channel conda-forge python=3.15 pip openjdk=25 maven
        echo /opt/tools/bin >>"$GITHUB_PATH"
        micromamba create --yes --prefix /opt/python2 --channel conda-forge python=2.7 pip
        echo PYTHON27=/opt/python2/bin/python2.7 >>"$GITHUB_ENV"

# Functions for the `run` scripts of the examples that have npm packages. They need $clients, the folder of the clients.

install_node_packages() {
  ! cmp -s "$1/package-lock.json" "$1/node_modules/.installed" || return 0
  echo "Installing the npm packages of $(basename "$1")."
  (cd "$1" && npm ci --ignore-scripts --loglevel error)
  cp "$1/package-lock.json" "$1/node_modules/.installed"
}

build_client() {
  built="$clients/typescript/dist/browser.js"
  if [ ! -f "$built" ] || [ -n "$(find "$clients/typescript/src" -newer "$built")" ]; then
    install_node_packages "$clients/typescript"
    npm run --silent --prefix "$clients/typescript" prepare
  fi
}

# Runs CI, and publishes a release for each tag. docs/reference/release.md lists the settings that it needs.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  # A new advisory must not wait for the next push.
  schedule:
    - cron: "17 4 * * *"

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    env:
      RELEASE_MAINTAINER: ${{ vars.RELEASE_MAINTAINER }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests build earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Warn if the networks of search engines have changed
        if: github.ref_type == 'tag'
        continue-on-error: true
        run: common/site/data/refresh-search-engines.py --check
      - name: Make room for the builds of a release
        if: github.ref_type == 'tag'
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      - name: Restore the dependencies, the tools and the programs of earlier releases
        uses: actions/cache@v5
        with:
          path: ${{ runner.temp }}/cache
          key: ci-${{ hashFiles('.ci/run', 'Cargo.lock', 'Cargo.toml') }}
      # The tests need Debian 12, root, namespaces and a Docker engine of their own. A job's `container` would get the
      # runner's engine.
      - name: Start Debian 12
        run: |
          docker run --detach --name debian --init --privileged --env CI_COMPOSE=must --env RELEASE_MAINTAINER \
            --volume "$PWD:/skerry" --workdir /skerry --volume /var/tmp --volume "$RUNNER_TEMP/cache:/cache" --env CI_CACHE=/cache \
            --volume "$(command -v micromamba):/usr/local/bin/micromamba:ro" rust:1.95-bookworm sleep infinity
          docker exec debian git config --system safe.directory '*'
          docker exec debian rustup component add clippy rustfmt
      - if: github.event_name != 'schedule'
        run: docker exec debian .ci/run
      - name: Check for advisories, without skipping
        run: docker exec --env CI_ADVISORIES=must debian .ci/run advisories

      # On Debian 12, so that the programs do not need the runner's newer C library.
      - name: Build the programs
        if: github.ref_type == 'tag'
        run: |
          docker exec debian apt-get install -qy gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          docker exec debian rustup target add aarch64-unknown-linux-gnu
          docker exec debian rustup component add llvm-tools
          docker exec debian deploy/build target/amd64 x86_64
          docker exec --env CI_PROGRAMS=target/amd64 debian .ci/run optimised
          docker exec debian deploy/build target/arm64 aarch64
      # On the runner, whose engine can build images for both architectures.
      - name: Make the release
        if: github.ref_type == 'tag'
        run: |
          sudo apt-get update -q
          sudo apt-get install -qy qemu-user libc6-arm64-cross libgcc-s1-arm64-cross
          CARGO_TARGET_DIR=$RUNNER_TEMP deploy/release --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/latest/download" \
            amd64=target/amd64 arm64=target/arm64
      - if: github.ref_type == 'tag'
        run: docker exec --env CI_RELEASE=dist debian .ci/run slow
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist

  # Only this job has the key, and it runs no code of any dependency.
  publish:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Sign
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          sudo apt-get update -q
          sudo apt-get install -qy apt-utils
          gpg --batch --import <<<"$RELEASE_KEY"
          fingerprint=$(gpg --list-secret-keys --with-colons | grep -m 1 '^fpr' | cut -d : -f 10)
          deploy/sign dist "$fingerprint"
          echo "Signed with the OpenPGP key \`$fingerprint\`. CHANGELOG.md lists the changes." >notes.md
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "Skerry ${GITHUB_REF_NAME#v}" --notes-file notes.md
      - name: Unpack the manual
        run: mkdir manual && tar -xzf dist/skerry-manual-*.tar.gz -C manual --strip-components 1
      - uses: actions/upload-pages-artifact@v5
        with:
          path: manual

  manual:
    needs: publish
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      pages: write
      id-token: write
    steps:
      - uses: actions/deploy-pages@v5

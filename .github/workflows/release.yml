# Runs CI and `make dist` for a tag. See docs/release.md.
name: release
on:
  push:
    tags: ['v[0-9]*']

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  dist:
    needs: ci
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: debian:bookworm
      options: --privileged  # for the chroot of Debian 13
    steps:
      - name: Install git, make and GnuPG
        run: |
          apt-get -q update
          apt-get -q -y --no-install-recommends install ca-certificates git gpg gpg-agent make
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the version depends on the history
          persist-credentials: false
      - name: Import the signing key, if the repository has one
        shell: bash
        env:
          SECRET_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          [ -n "$SECRET_KEY" ] || exit 0
          gpg --batch --import <<<"$SECRET_KEY"
          fingerprint=$(gpg --with-colons --list-secret-keys | awk -F : '$1 == "fpr" && !seen++ { print $10 }')
          echo "SIGNING_KEY=${fingerprint:?the secret SIGNING_KEY contains no secret key}" >>"$GITHUB_ENV"
      - run: make dist TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: pmxcfs-${{ github.ref_name }}
          path: build/dist
          if-no-files-found: error

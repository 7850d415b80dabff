# Runs CI and `make dist` for a tag, and publishes the lab's image, for amd64 and arm64. See CONTRIBUTING.md, "Make a release".
name: release
on:
  push:
    tags: ['v[0-9]*']

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  dist-arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    container:
      image: debian:bookworm
      options: --privileged  # for the chroot of Debian 13
    steps:
      - name: Install git and make
        run: |
          apt-get -q update
          apt-get -q -y --no-install-recommends install ca-certificates git make
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the version depends on the history
          persist-credentials: false
      - run: make dist TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: unsigned-arm64
          path: build/dist
          if-no-files-found: error

  dist:
    needs: [ci, dist-arm64]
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
      - uses: actions/download-artifact@v8
        with:
          name: unsigned-arm64
          path: build/dist-arm64
      - run: make dist TAG="$GITHUB_REF_NAME" MERGE=build/dist-arm64
      - uses: actions/upload-artifact@v7
        with:
          name: pmxcfs-${{ github.ref_name }}
          path: build/dist
          if-no-files-found: error

  image:
    needs: dist  # which refuses a tag that differs from the version
    strategy:
      matrix:
        include:
          - {runner: ubuntu-latest, suffix: ''}
          - {runner: ubuntu-24.04-arm, suffix: -arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    defaults:
      run:
        shell: bash  # with pipefail
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build the image
        run: |
          docker build -f lab/Dockerfile --target lab -t pmxcfs-lab:full \
            --build-arg VERSION="${GITHUB_REF_NAME#v}" --build-arg REVISION="${GITHUB_SHA::8}" \
            --label org.opencontainers.image.source="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
      - run: ./pmxcfs-lab run -f examples/labs/quorum-loss.yml
        env:
          PMXCFS_LAB_CONTAINER: 'yes'
          PMXCFS_LAB_CONTAINER_IMAGE: pmxcfs-lab:full
      - run: docker save pmxcfs-lab:full | gzip >pmxcfs-lab${{ matrix.suffix }}.tar.gz
      - uses: actions/upload-artifact@v7
        with:
          name: pmxcfs-lab-image-${{ github.ref_name }}${{ matrix.suffix }}
          path: pmxcfs-lab${{ matrix.suffix }}.tar.gz

  push:
    needs: image
    if: vars.LAB_IMAGE != ''
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: pmxcfs-lab-image-*
          merge-multiple: true
      - name: Push both images, and the tags under which an engine finds its own
        env:
          IMAGE: ${{ vars.LAB_IMAGE }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_TOKEN: ${{ vars.REGISTRY_USER == '' && github.token || secrets.REGISTRY_TOKEN }}
        run: |
          docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}" <<<"$REGISTRY_TOKEN"
          release=$IMAGE:${GITHUB_REF_NAME#v}
          push() {
            docker load --input "$1"
            docker tag pmxcfs-lab:full "$2"
            docker push "$2"
          }
          push pmxcfs-lab.tar.gz "$release-amd64"
          push pmxcfs-lab-arm64.tar.gz "$release-arm64"
          docker buildx imagetools create --tag "$release" --tag "$IMAGE:latest" "$release-amd64" "$release-arm64"

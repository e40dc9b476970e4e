name: Prepare
description: Installs what .ci/run and the long targets need on an Ubuntu runner, which has Chrome and a C compiler.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version-file: .python-version
    - name: Make room for PyTorch and the models
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
    - name: Install micromamba, for the software GPU and Kubernetes
      shell: bash
      run: |
        "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba
        sudo ln -s "$RUNNER_TEMP/mamba/bin/micromamba" /usr/local/bin/micromamba
    - name: Install the tools for sites behind routers
      shell: bash
      run: sudo apt-get update && sudo apt-get install --yes iproute2 nftables
    - name: Let root read the checkout's history, and tasks' accounts its code
      shell: bash
      run: sudo git config --system --add safe.directory '*' && chmod o+x "$HOME"

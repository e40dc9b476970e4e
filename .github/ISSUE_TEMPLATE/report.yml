name: Report
description: Something fails, or you have tried Isthmus on your hardware
body:
  - type: markdown
    attributes:
      value: Leave out invitations, tokens and keys. For a vulnerability, follow SECURITY.md instead.
  - type: textarea
    id: what
    attributes:
      label: What happened
      description: The commands, the model, what they printed, and what you expected.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `mesh --version`, and whether the install is slim or full.
    validations:
      required: true
  - type: textarea
    id: self-test
    attributes:
      label: Self-test
      description: The table of `mesh doctor --self-test`, which names no host or user.
      render: text
    validations:
      required: true
  - type: textarea
    id: sites
    attributes:
      label: Sites
      description: If there are several, how they are connected, and the output of `mesh status`.
      render: text

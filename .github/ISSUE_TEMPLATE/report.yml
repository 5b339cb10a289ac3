name: Report a problem or a result
description: A job that fails, hangs, differs or gains nothing. Results from real GPUs are welcome too.
body:
  - type: textarea
    id: what
    attributes:
      label: What happened
      description: Give the command, what you expected, and every line that begins with `gradwire:`.
    validations:
      required: true
  - type: dropdown
    id: disabled
    attributes:
      label: Does it also happen with GRADWIRE_DISABLE=1 on all ranks?
      options: ["I have not tried", "No", "Yes"]
  - type: textarea
    id: doctor
    attributes:
      label: The doctor's JSON
      description: |
        Start the doctor as you start the job, on all of its nodes, and paste its output and warnings. Leave out `--nccl` if your job does not use NCCL. The output has host names, interfaces and NCCL's variables; remove what you must not publish.

        ```sh
        torchrun ... -m gradwire.doctor --json --nccl fsdp --parameters 1.3B --dtype bf16 --step-ms 900
        ```
      render: json
  - type: textarea
    id: system
    attributes:
      label: Your system
      description: Give the output of `gradwire --version`, and the GPUs, network, launcher and container image.
    validations:
      required: true

"""Fails each file-system call of a command in turn, and checks what the command leaves."""

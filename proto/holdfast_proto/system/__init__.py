"""What a process needs of Python and of the operating system: threads, children, memory, files and time."""

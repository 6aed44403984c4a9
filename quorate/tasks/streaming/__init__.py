"""Click logs that are larger than memory: files are read block by block, and their cells are hashed to row ids.

`blocks` cuts a file into blocks of lines, `columns` finds its header, `parsing` turns a block into samples with the
hash functions of `hashing`, and `stream` returns any range of the rows of several files.
"""

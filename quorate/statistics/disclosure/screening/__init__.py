"""The screening that precedes a study's exact sums, so that none of them rests on a few people.

A site can't tell alone whether a sum over all sites is safe: it may have two people of a category that has fifty. So
the sites count the people behind each entry (`counting`), and the server learns which pooled counts are too small
(`queries`). It merges or drops what fails, until all tests pass (`quorate.statistics.screening`). The result is a
`Recoding`. Each later query carries it, with a proof that it has passed, and is answered from the recoded rows
(`screened`).
"""

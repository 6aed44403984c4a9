"""Model formulas, such as `died ~ age + log(creatinine) + arm * sex`.

A formula comes from the server, so it is never run as code. `parsing` and `atoms` turn its text into the plain data of
`terms`. `matrix` computes its columns, for the fit and for predictions alike.
"""

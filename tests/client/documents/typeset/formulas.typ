Add $1/2$ cup of milk and $2 3/4$ cups of flour to the bowl, and stir it well until the dough is smooth and nothing sticks to the bowl. The ratio $(a+b)/c$ is small.
$ x = (-b plus.minus sqrt(b^2-4a c))/(2a) $
A nested one:
$ y = 1/(1+2/3) + 12/35 $
The matrix is
$ A = mat(1,2;3,4) $
and a larger one
$ B = mat(delim: "[", 1,0,5;3,4,-6;7,8,9) vec(1,2,3) $
with determinant
$ mat(delim: "|", 1,2;3,4) = -2 $
and a binomial $binom(5,2)$ within a line.
